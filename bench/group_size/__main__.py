import sys

from bench.group_size.benchmark import main

sys.exit(main())
