"""Programs for developers: generators of the manual, checks, and the training of the bundled model."""
