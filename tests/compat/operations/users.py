"""The ACL file, the actions that edit and load it, and the check of who can log in."""

import contextlib

from dcache_support import ReplyError

NAMES = ("alice", "bob", "carol")


class Users:
    def __init__(self, path):
        self.path = path
        # Passwords by user name, in the file and in the running server.
        self.in_file = {"alice": "first", "bob": "second"}
        self.loaded = {}
        # The name and password that were revoked last. Servers may delay failed logins, so older ones are not tried.
        self.revoked = []

        self.write(self.in_file)

    def write(self, passwords, last_line=""):
        lines = ["user default on nopass ~* &* +@all"]
        lines += [f"user {name} on >{password} ~* +@all" for name, password in passwords.items()]
        self.path.write_text("\n".join([*lines, last_line, ""]))

    def record_load(self):
        self.revoked = sorted(self.loaded.items() - self.in_file.items()) or self.revoked
        self.loaded = dict(self.in_file)

    def check(self, server):
        for name, password in self.loaded.items():
            reply = server.connect().call("AUTH", name, password, check=False)
            assert reply == "OK", f"{name} cannot log in: {reply}"

        for name, password in self.revoked:
            reply = server.connect().call("AUTH", name, password, check=False)
            assert isinstance(reply, ReplyError), f"{name} can log in with a revoked password"


def load_edited_file(deployment, rng):
    users = deployment.users
    name = edit_file(deployment, rng)

    session = None
    if name in users.loaded and name not in users.in_file:
        session = deployment.server.connect()
        assert session.call("AUTH", name, users.loaded[name], check=False) == "OK"

    deployment.note("ACL LOAD")
    reply = deployment.client.call("ACL", "LOAD", check=False)
    assert reply == "OK", f"ACL LOAD failed: {reply}"

    users.record_load()
    users.check(deployment.server)

    if session:
        with contextlib.suppress(ConnectionError):
            assert isinstance(session.call("DBSIZE", check=False), ReplyError), f"{name} was removed, but its connection still works"


def load_invalid_file(deployment, _rng):
    """Checks that a file with an invalid last line changes nothing."""
    users = deployment.users
    users.write({"alice": "unused"}, "user dave on +no-such-command")

    deployment.note("ACL LOAD of an invalid file")
    assert isinstance(deployment.client.call("ACL", "LOAD", check=False), ReplyError), "ACL LOAD accepted an invalid file"

    users.check(deployment.server)
    users.write(users.in_file)


def edit_file(deployment, rng):
    """Removes, disables or adds a user, or changes a password. Returns the user's name, unless it was disabled."""
    users = deployment.users
    name = rng.choice(NAMES)
    change = rng.choice(["remove", "disable", "set the password of"])
    deployment.note("edit the ACL file", f"to {change} {name}")

    old_password = users.in_file.pop(name, "unused")
    if change == "disable":
        # The open connections of a disabled user may continue.
        users.write(users.in_file, f"user {name} off >{old_password} ~* +@all")
        return None

    if change != "remove":
        users.in_file[name] = f"secret{rng.randrange(10**9)}"
    users.write(users.in_file)

    return name
