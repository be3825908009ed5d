import sys

from bench.recovery.benchmark import main

sys.exit(main())
