import sys

from bench.gpu_drill.benchmark import main

sys.exit(main())
