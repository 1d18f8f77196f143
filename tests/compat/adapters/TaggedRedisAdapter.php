<?php
// Symfony's cache with tags that dcache keeps: reads, names of keys and packing are those of Symfony's own Redis adapter. Copy this
// file to src/Cache of your application; cli/docs/invalidation.md has the settings. Needs the PHP extension redis.

namespace App\Cache;

use Symfony\Component\Cache\Adapter\RedisTagAwareAdapter;
use Symfony\Component\Cache\CacheItem;
use Symfony\Component\Cache\Marshaller\MarshallerInterface;
use Symfony\Component\Cache\Marshaller\TagAwareMarshaller;

class TaggedRedisAdapter extends RedisTagAwareAdapter
{
    private $client;
    private $packer;

    public function __construct($redis, string $namespace = '', int $defaultLifetime = 0, ?MarshallerInterface $marshaller = null)
    {
        parent::__construct($redis, $namespace, $defaultLifetime, $marshaller);
        $this->client = $redis;
        $this->packer = new TagAwareMarshaller($marshaller);
    }

    /** Tags are the cluster's, without the pool's namespace or a prefix, so that other programs can invalidate the same ones. */
    public function invalidateTags(array $tags): bool
    {
        if (!$tags) {
            return false;
        }
        try {
            $this->command('INVALIDATE', 'TAG', ...array_values(array_unique(array_map('strval', $tags))));

            return true;
        } catch (\RedisException $error) {
            CacheItem::log($this->logger, 'Failed to invalidate tags: '.$error->getMessage(), ['exception' => $error]);

            return false;
        }
    }

    protected function doSave(array $values, int $lifetime, array $addTagData = [], array $delTagData = []): array
    {
        $failed = [];
        foreach ($this->packer->marshall($values, $failed) as $id => $packed) {
            $tags = array_map('strval', array_values($values[$id]['tags']));
            $time = $lifetime > 0 ? ['EX', $lifetime] : [];
            $this->command('SET', $this->client->_prefix($id), $packed, ...$time, ...['TAGS', \count($tags), ...$tags]);
        }

        return $failed;
    }

    protected function doDeleteYieldTags(array $ids): iterable
    {
        // Tags go with their values: there are no sets to tidy up.
        $this->doDelete($ids);

        return [];
    }

    private function command(string ...$words)
    {
        $this->client->clearLastError();
        $answer = $this->client->rawCommand(...$words);
        if ($error = $this->client->getLastError()) {
            throw new \RedisException($error);
        }

        return $answer;
    }
}
