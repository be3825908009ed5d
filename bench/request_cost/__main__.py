import sys

from bench.request_cost.benchmark import main

sys.exit(main())
