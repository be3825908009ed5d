import sys

from bench.faults.benchmark import main

sys.exit(main())
