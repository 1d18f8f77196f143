"""Settings with which Django's own tests of its Redis cache test TaggedRedisCache, and give a tag to all they store."""

from functools import partialmethod

import django.core.cache.backends.redis
from django_tags import TaggedRedisCache


class Tagged(TaggedRedisCache):
    set = partialmethod(TaggedRedisCache.set, tags=["every"])
    add = partialmethod(TaggedRedisCache.add, tags=["every"])
    set_many = partialmethod(TaggedRedisCache.set_many, tags=["every"])


# The tests look for the settings of this name.
django.core.cache.backends.redis.RedisCache = Tagged

from django_settings import *

TEST_RUNNER = "django.test.runner.DiscoverRunner"
