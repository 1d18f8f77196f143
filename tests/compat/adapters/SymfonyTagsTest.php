<?php
// Symfony's own tests of caches with tags, with TaggedRedisAdapter. SYMFONY is the folder of its source archive, which has them;
// REDIS_HOST is a gateway, and GATEWAYS are those of all nodes.

use Psr\Cache\CacheItemPoolInterface;
use Symfony\Component\Cache\Adapter\RedisAdapter;
use Symfony\Component\Cache\Tests\Adapter\AbstractRedisAdapterTestCase;
use Symfony\Component\Cache\Tests\Adapter\TagAwareTestTrait;

require_once 'Symfony/Component/Cache/autoload.php';
require_once 'Cache/IntegrationTests/autoload.php';
$tests = getenv('SYMFONY').'/src/Symfony/Component/Cache/Tests';
require_once "$tests/Fixtures/StringableTag.php";
foreach (['AdapterTestCase', 'AbstractRedisAdapterTestCase', 'TagAwareTestTrait'] as $name) {
    require_once "$tests/Adapter/$name.php";
}
require_once __DIR__.'/TaggedRedisAdapter.php';

class SymfonyTagsTest extends AbstractRedisAdapterTestCase
{
    use TagAwareTestTrait;

    public static function setUpBeforeClass(): void
    {
        parent::setUpBeforeClass();
        self::$redis = RedisAdapter::createConnection('redis://'.getenv('REDIS_HOST'), ['lazy' => true]);
    }

    public function createCachePool(int $defaultLifetime = 0, ?string $testMethod = null): CacheItemPoolInterface
    {
        return new App\Cache\TaggedRedisAdapter(self::$redis, 'tests', $defaultLifetime);
    }

    public function testAnotherNodeInvalidates()
    {
        $here = $this->createCachePool();
        $other = RedisAdapter::createConnection('redis://'.explode(',', getenv('GATEWAYS'))[1]);
        $there = new App\Cache\TaggedRedisAdapter($other, 'tests');
        $here->get('page', function ($item) {
            $item->tag(['product.42', 'user.7']);

            return '<html>';
        });
        $here->save($here->getItem('plain')->set('x'));
        $this->assertSame('<html>', $there->getItem('page')->get());
        $this->assertTrue($there->invalidateTags(['product.42']));
        $this->assertFalse($here->getItem('page')->isHit());
        $this->assertTrue($here->getItem('plain')->isHit());
    }
}
