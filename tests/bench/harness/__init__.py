"""The code that benchmarks share: their registry, load generators and measurements."""
