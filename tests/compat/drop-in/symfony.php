<?php
// Symfony's own RedisTagAwareAdapter, which caches only under noeviction or a volatile policy: symfony.php PORT
require 'Symfony/Component/Cache/autoload.php';

use Symfony\Component\Cache\Adapter\RedisTagAwareAdapter;

$cache = new RedisTagAwareAdapter(RedisTagAwareAdapter::createConnection("redis://127.0.0.1:$argv[1]"));
$computed = 0;
$compute = function ($item) use (&$computed) {
    $item->tag('product');
    return ++$computed;
};
echo $cache->get('page', $compute), $cache->get('page', $compute), $cache->get('page', $compute);
$cache->invalidateTags(['product']);
echo $cache->get('page', $compute), $cache->get('page', $compute);
