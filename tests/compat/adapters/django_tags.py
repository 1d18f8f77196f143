"""Django's own Redis cache, with tags that dcache keeps. Copy this file into your project and name the class in CACHES:

    CACHES = {"default": {"BACKEND": "myproject.django_tags.TaggedRedisCache", "LOCATION": "redis://node1:6379"}}

    cache.set("page:home", html, 600, tags=["product:42", "user:7"])
    cache.invalidate_tags(["product:42"])

All other settings and methods are those of django.core.cache.backends.redis.RedisCache. Tags are the cluster's: KEY_PREFIX and
versions do not apply to them, so that other programs can invalidate the same ones.
"""

from asgiref.sync import sync_to_async
from django.core.cache.backends.base import DEFAULT_TIMEOUT
from django.core.cache.backends.redis import RedisCache

MISSING = object()


class TaggedRedisCache(RedisCache):
    def set(self, key, value, timeout=DEFAULT_TIMEOUT, version=None, tags=()):
        if tags and self._lasts(timeout):
            self._set_tagged({key: value}, timeout, version, tags)
        else:
            super().set(key, value, timeout, version)

    def add(self, key, value, timeout=DEFAULT_TIMEOUT, version=None, tags=()):
        if tags and self._lasts(timeout):
            return self._set_tagged({key: value}, timeout, version, tags, "NX")[0]
        return super().add(key, value, timeout, version)

    def set_many(self, data, timeout=DEFAULT_TIMEOUT, version=None, tags=()):
        if tags and data and self._lasts(timeout):
            self._set_tagged(data, timeout, version, tags)
            return []
        return super().set_many(data, timeout, version)

    def get_or_set(self, key, default, timeout=DEFAULT_TIMEOUT, version=None, tags=()):
        if not tags:
            return super().get_or_set(key, default, timeout, version)
        value = self.get(key, MISSING, version)
        if value is MISSING:
            value = default() if callable(default) else default
            if value is not None and not self.add(key, value, timeout, version, tags):
                # Another process was faster.
                return self.get(key, value, version)
        return value

    def invalidate_tags(self, tags, soft=False):
        """Ends all values with one of these tags. Soft: where a grace is set, old ones are read until there are new ones."""
        if tags := _names(tags):
            client = self._cache.get_client(None, write=True)
            client.execute_command("INVALIDATE", *(["SOFT"] if soft else []), "TAG", *tags)

    async def aset(self, key, value, timeout=DEFAULT_TIMEOUT, version=None, tags=()):
        await sync_to_async(self.set)(key, value, timeout, version, tags)

    async def ainvalidate_tags(self, tags, soft=False):
        await sync_to_async(self.invalidate_tags)(tags, soft)

    def _lasts(self, timeout):
        """Whether there is anything to tag: of a time of 0 Django makes a deletion."""
        return self.get_backend_timeout(timeout) != 0

    def _set_tagged(self, data, timeout, version, tags, *options):
        tags = _names(tags)
        if (seconds := self.get_backend_timeout(timeout)) is not None:
            options += ("EX", seconds)
        pipeline = self._cache.get_client(None, write=True).pipeline(transaction=False)
        for key, value in data.items():
            key = self.make_and_validate_key(key, version=version)
            value = self._cache._serializer.dumps(value)
            pipeline.execute_command("SET", key, value, *options, "TAGS", len(tags), *tags)
        return [bool(done) for done in pipeline.execute()]


def _names(tags):
    if isinstance(tags, (str, bytes)):
        raise TypeError(f"tags are a list of names, not the text {tags!r}")
    return list(tags)
