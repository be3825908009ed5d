import sys

from bench.steady.benchmark import main

sys.exit(main())
