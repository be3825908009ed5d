import sys

from bench.chaos.benchmark import main

sys.exit(main())
