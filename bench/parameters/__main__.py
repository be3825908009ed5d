import sys

from bench.parameters.benchmark import main

sys.exit(main())
