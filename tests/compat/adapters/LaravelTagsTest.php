<?php
// Laravel's own tests of caches with tags, with TaggedRedisStore in place of the array they are written for, and one of two nodes.
// LARAVEL is the folder of its source archive, in which test_adapters.py has put EmptyStore for ArrayStore.

use Illuminate\Cache\Repository;
use Illuminate\Container\Container;
use Illuminate\Redis\RedisManager;

foreach (['Illuminate/Cache', 'Illuminate/Redis', 'Illuminate/Container', 'Mockery'] as $package) {
    require_once "$package/autoload.php";
}
require_once __DIR__.'/TaggedRedisStore.php';

function store_at(int $node, string $prefix = 'cache'): App\Cache\TaggedRedisStore
{
    [$host, $port] = explode(':', explode(',', getenv('GATEWAYS'))[$node]);
    $manager = new RedisManager(new Container, 'phpredis', [
        'options' => ['prefix' => 'laravel_'],
        'default' => ['host' => $host, 'port' => (int) $port, 'database' => 0],
    ]);

    return new App\Cache\TaggedRedisStore($manager, $prefix);
}

/** What the tests make as an ArrayStore: each begins empty. */
class EmptyStore extends App\Cache\TaggedRedisStore
{
    /** The key prefix of the latest store. */
    public static $latestPrefix;

    public function __construct()
    {
        $store = store_at(0);
        $store->flush();

        // dcache remembers misses across a flush. With shared keys, one test's write would be a late fill for another test's miss.
        self::$latestPrefix = uniqid('cache');
        parent::__construct($store->getRedis(), self::$latestPrefix);
    }
}

require_once getenv('LARAVEL').'/tests/Cache/CacheTaggedCacheTest.php';

class LaravelTagsTest extends Illuminate\Tests\Cache\CacheTaggedCacheTest
{
    public function testAnotherNodeFlushes()
    {
        $here = new Repository(new EmptyStore);
        $there = new Repository(store_at(1, EmptyStore::$latestPrefix));
        $here->tags(['product:42', 'user:7'])->put('page', ['<html>'], 600);
        $here->tags('product:43')->forever('page', 'other');
        $here->put('plain', 'x', 600);
        $this->assertSame(['<html>'], $there->tags(['product:42', 'user:7'])->get('page'));
        $this->assertFalse($there->tags(['product:42', 'user:7'])->add('page', 'again', 600));
        $there->tags('product:42')->flush();
        $this->assertNull($here->tags(['product:42', 'user:7'])->get('page'));
        $this->assertTrue($there->tags(['product:42', 'user:7'])->add('page', 'again', 600));
        $this->assertSame('other', $here->tags('product:43')->get('page'));
        $this->assertSame('x', $there->get('plain'));
    }
}
