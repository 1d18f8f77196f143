"""A Django application with cache-aside reads and no invalidation code, on Django's own Redis backend."""

import django
import pytest
from dcache_support import wait_until
from django.conf import settings

settings.configure(
    DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "postgres", "HOST": "127.0.0.1"}},
    CACHES={"default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": "redis://127.0.0.1:6379/1"}},
)
django.setup()


@pytest.mark.nodes(3)
def test_application_serves_the_new_price(bare_cache, primary):
    from django.core.cache import cache
    from django.db import connection, models

    class Product(models.Model):
        id = models.IntegerField(primary_key=True)
        price = models.IntegerField()

        class Meta:
            app_label = "shop"
            db_table = "product"

    def price(id_):
        return cache.get_or_set(f"product:{id_}", lambda: Product.objects.get(id=id_).price, timeout=None)

    def await_cached(id_, expected):
        wait_until(lambda: price(id_) == expected and cache.get(f"product:{id_}") == expected, "the price to be cached")

    # Django puts its key prefix and version before each key.
    bare_cache.json("namespace", "set", "products", "--prefix", ":1:product:", "--fill-guard", "30s")
    bare_cache.describe(primary.url, {"product": {"keys": [":1:product:{id}"], "all": {"prefixes": [":1:product:"]}}}, database=1)
    follower = bare_cache.follow()
    await_cached(1, 0)

    Product.objects.filter(id__lt=5).update(price=5)
    await_cached(1, 5)

    with connection.cursor() as cursor:
        cursor.execute("UPDATE product SET price = 7 WHERE id = 1")
    await_cached(1, 7)

    assert follower.stop(timeout=30) == 0
    primary.sql("UPDATE product SET price = 9 WHERE id = 1")
    assert price(1) == 7, "without the follower, the application keeps serving the cached price"
    connection.close()
