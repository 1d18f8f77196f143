<?php
// Laravel's Redis cache with tags that dcache keeps: Cache::tags(['product:42'])->flush() ends their values in one step. Copy this
// file to app/Cache; cli/docs/invalidation.md has the settings. Needs the PHP extension redis, Laravel's default client.

namespace App\Cache;

use Illuminate\Cache\RedisStore;
use Illuminate\Cache\TaggedCache;
use Illuminate\Cache\TagSet;

class TaggedRedisStore extends RedisStore
{
    /** What is written through this store has these tags. */
    private $tags = [];

    public function tags($names)
    {
        $names = is_array($names) ? array_values($names) : func_get_args();
        $store = clone $this;
        $store->tags = $names;

        return new TaggedCache($store, new StoredTags($store, $names));
    }

    public function put($key, $value, $seconds)
    {
        return $this->tags ? $this->set($key, $value, 'EX', (int) max(1, $seconds)) : parent::put($key, $value, $seconds);
    }

    public function forever($key, $value)
    {
        return $this->tags ? $this->set($key, $value) : parent::forever($key, $value);
    }

    public function add($key, $value, $seconds)
    {
        return $this->tags ? $this->set($key, $value, 'EX', (int) max(1, $seconds), 'NX') : parent::add($key, $value, $seconds);
    }

    public function increment($key, $value = 1)
    {
        $sum = parent::increment($key, $value);
        // The key may be new.
        if ($this->tags) {
            $this->command('TAG', 'ADD', $this->connection()->_prefix($this->prefix.$key), ...$this->tags);
        }

        return $sum;
    }

    public function decrement($key, $value = 1)
    {
        return $this->increment($key, -$value);
    }

    /** Tags are the cluster's: no prefix applies to them, so that other programs can invalidate the same ones. */
    public function invalidateTags(array $tags)
    {
        if ($tags) {
            $this->command('INVALIDATE', 'TAG', ...array_values($tags));
        }
    }

    private function set($key, $value, ...$options)
    {
        $connection = $this->connection();
        $value = $connection->pack([$this->serialize($value)])[0];

        $options = [...$options, 'TAGS', count($this->tags), ...$this->tags];

        return (bool) $this->command('SET', $connection->_prefix($this->prefix.$key), $value, ...$options);
    }

    private function command(...$words)
    {
        $client = $this->connection()->client();
        $client->clearLastError();
        $answer = $client->rawCommand(...$words);
        if ($error = $client->getLastError()) {
            throw new \RedisException($error);
        }

        return $answer;
    }
}

/** As always in Laravel, a value is found by those who name the same tags in the same order. */
class StoredTags extends TagSet
{
    public function tagId($name)
    {
        return $name;
    }

    public function reset()
    {
        $this->store->invalidateTags($this->names);
    }

    public function flush()
    {
        $this->reset();
    }
}
