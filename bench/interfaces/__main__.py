import sys

from bench.interfaces.benchmark import main

sys.exit(main())
