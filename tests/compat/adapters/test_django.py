"""Tags in Django's cache at two nodes: what is set through one of them is invalidated through the other."""

import asyncio
import os
import unittest

from django.conf import settings

first, second = os.environ["GATEWAYS"].split(",")[:2]
backend = {"BACKEND": "django_tags.TaggedRedisCache", "KEY_PREFIX": "site"}
settings.configure(
    CACHES={
        "default": {**backend, "LOCATION": f"redis://{first}"},
        "other": {**backend, "LOCATION": f"redis://{second}"},
    }
)
from django.core.cache import caches

here, there = caches["default"], caches["other"]


class Tags(unittest.TestCase):
    def setUp(self):
        here.clear()

    def test_a_tag_ends_its_values_on_all_nodes(self):
        here.set("page", "<html>", 600, tags=["product:42", "user:7"])
        here.set_many({"a": 1, "b": [2]}, 600, tags=["product:42"])
        here.set("other", "x", None, tags=["product:43"])
        here.set("plain", "x", 600)
        self.assertEqual(there.get_many(["page", "a", "b"]), {"page": "<html>", "a": 1, "b": [2]})
        there.invalidate_tags(["product:42", "unused"])
        for cache in here, there:
            self.assertEqual(cache.get_many(["page", "a", "b", "other", "plain"]), {"other": "x", "plain": "x"})

    def test_values_keep_tags_until_they_are_set_again(self):
        here.set("count", 1, 600, tags=["t"])
        here.set("again", 1, 600, tags=["t"])
        self.assertEqual(there.incr("count"), 2)
        self.assertTrue(there.touch("count", 900))
        there.set("again", 2, 600)
        there.invalidate_tags(["t"])
        self.assertIsNone(here.get("count"))
        self.assertEqual(here.get("again"), 2)

    def test_only_what_is_missing_is_added(self):
        self.assertTrue(here.add("k", 1, 600, tags=["t"]))
        self.assertFalse(there.add("k", 2, 600, tags=["t"]))
        self.assertEqual(there.get_or_set("k", lambda: self.fail("it is there"), 600, tags=["t"]), 1)
        there.invalidate_tags(["t"])
        self.assertEqual(here.get_or_set("k", lambda: 3, 600, tags=["t"]), 3)
        here.invalidate_tags(["t"])
        self.assertIsNone(there.get("k"))

    def test_a_time_of_zero_deletes(self):
        here.set("k", 1, 600, tags=["t"])
        here.set("k", 2, 0, tags=["t"])
        self.assertIsNone(there.get("k"))
        self.assertTrue(here.add("k", 1, 0, tags=["t"]))
        self.assertIsNone(there.get("k"))

    def test_coroutines(self):
        async def run():
            await here.aset("k", 1, 600, tags=["t"])
            await there.ainvalidate_tags(["t"])
            return await here.aget("k")

        self.assertIsNone(asyncio.run(run()))

    def test_a_text_is_not_a_list_of_tags(self):
        with self.assertRaisesRegex(TypeError, "a list of names"):
            here.invalidate_tags("product:42")
        with self.assertRaisesRegex(TypeError, "a list of names"):
            here.set("k", 1, tags="product:42")


unittest.main()
