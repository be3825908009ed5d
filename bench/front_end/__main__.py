import sys

from bench.front_end.benchmark import main

sys.exit(main())
