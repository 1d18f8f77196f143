"""Applies seeded random operator actions to Redis and to dcache, and checks each against Redis's promises.

A server must never keep less than Redis promises, load a state that did not exist, or report a false success.
A seed fixes the actions but not their timing. Run by test_operations.py.
"""

import argparse
import collections
import os
import shutil
import signal
import sys
import tempfile
import time
import traceback
from pathlib import Path

import sequence
from dcache_support import ReplyError
from deployment import Deployment

OUTPUT_LINES = 15


def parse_arguments():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("server", type=find_program, help="the binary to test: dcache, or a real server")
    parser.add_argument("--seed", type=int, default=1, metavar="N", help="start at this seed (default: 1)")
    parser.add_argument("--sequences", type=int, default=20, metavar="N", help="run this many seeds (default: 20)")
    parser.add_argument(
        "--reference",
        type=find_program,
        default="redis-server",
        metavar="PROGRAM",
        help="run the sequences on this server too, and load dumps with it (default: redis-server)",
    )
    parser.add_argument("--keep-going", action="store_true", help="continue after a failure")

    args = parser.parse_args()
    if args.sequences < 1:
        parser.error("--sequences must be at least 1")

    return args


def find_program(name):
    path = shutil.which(name)
    if not path:
        raise argparse.ArgumentTypeError(f"{name} is not an executable file")

    return os.path.abspath(path)


def run_seed(program, reference, seed, events):
    """Returns True if the sequence passes. Otherwise prints its actions and the failure."""
    with tempfile.TemporaryDirectory() as home:
        deployment = Deployment(program, reference, Path(home), events)
        try:
            sequence.run(deployment, seed)
        except (AssertionError, OSError, ReplyError, LookupError, ValueError) as error:
            report_failure(deployment, seed, error)
            return False
        finally:
            deployment.close()

    return True


def report_failure(deployment, seed, error):
    print(f"--- actions of seed {seed}", *deployment.trace, sep="\n")
    if deployment.server:
        print("--- the server's last output\n" + "".join(deployment.server.output[-OUTPUT_LINES:]), end="")
    if not isinstance(error, AssertionError):
        traceback.print_exception(error, file=sys.stdout)

    print(f"FAIL seed {seed} on {deployment.program}: {error}")
    print(f"Repeat it with --seed {seed} --sequences 1", flush=True)


def run_seeds(program, args):
    """Returns True if all sequences pass."""
    events = collections.Counter()
    began = time.monotonic()
    failed = []

    for seed in range(args.seed, args.seed + args.sequences):
        if not run_seed(program, args.reference, seed, events):
            failed.append(seed)
            if not args.keep_going:
                return False

    for event, count in sorted(events.items()):
        print(f"{count:7} {event}")

    outcome = f"FAIL seeds {failed}" if failed else "ok"
    passed = args.sequences - len(failed)
    print(f"{outcome}: {passed} of {args.sequences} sequences pass on {program} in {time.monotonic() - began:.0f} s", flush=True)

    return not failed


def main():
    args = parse_arguments()

    # Exiting normally stops the servers.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))

    programs = [args.server]
    if args.reference != args.server:
        programs.insert(0, args.reference)

    sys.exit(0 if all(run_seeds(program, args) for program in programs) else 1)


if __name__ == "__main__":
    main()
