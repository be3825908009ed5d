import sys

from bench.gpu.formats.benchmark import main

sys.exit(main())
