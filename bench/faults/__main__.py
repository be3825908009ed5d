import sys

from bench.elasticity.benchmark import main

sys.exit(main())
