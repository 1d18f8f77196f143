"""Free TCP ports on loopback."""

import random
import socket

HOST = "127.0.0.1"

# These are below the ephemeral range, so no outgoing connection takes the port of a server that is restarting. They are
# above the default ports of the clusters that `dcache cluster init --local` starts.
PORTS = range(20000, 32768)

# The order is random, so that concurrent test programs rarely collide, and does not depend on a test's seed.
_candidates = iter(random.SystemRandom().sample(PORTS, len(PORTS)))


def free_port() -> int:
    """Returns an unused port. It never returns the same port twice."""
    for port in _candidates:
        with socket.socket() as probe:
            try:
                probe.bind((HOST, port))
            except OSError:
                continue
        return port

    raise RuntimeError(f"no free port between {PORTS.start} and {PORTS.stop}")
