<?php
// Increments a counter through Sentinel with phpredis: writer.php KEY PORT... Prints each result.
// phpredis leaves discovery to the application, which repeats it for every web request.

function master(array $ports): array
{
    foreach ($ports as $port) {
        try {
            $sentinel = version_compare(phpversion('redis'), '6', '<')
                ? new RedisSentinel('127.0.0.1', (int) $port)
                : new RedisSentinel(['host' => '127.0.0.1', 'port' => (int) $port]);
            if ($address = $sentinel->getMasterAddrByName('mymaster')) {
                return $address;
            }
        } catch (RedisException) {
            continue;
        }
    }
    throw new RedisException('no Sentinel names a master');
}

while (true) {
    try {
        [$host, $port] = master(array_slice($argv, 2));
        $client = new Redis();
        $client->connect($host, (int) $port);
        echo ($client->incr($argv[1]) ?: 'error ' . $client->getLastError()) . "\n";
    } catch (RedisException $error) {
        echo "error {$error->getMessage()}\n";
    }
    usleep(20000);
}
