"""The benchmark of rejoins, GPU replacement and scaling."""
