<?php
// Continues PHP sessions on each node in turn, with the default settings of php-memcached: binary protocol and locking.

function check(bool $holds, string $what): void
{
    if (!$holds) {
        throw new RuntimeException("failed: $what");
    }
}

set_error_handler(fn (int $level, string $message) => check(false, $message));
$servers = array_slice($argv, 1);
[$user, $password] = [getenv('MEMCACHE_USERNAME'), getenv('MEMCACHE_PASSWORD')];
check((bool) ini_get('memcached.sess_binary_protocol'), 'sessions use the binary protocol');
ini_set('session.save_handler', 'memcached');
if ($user) {
    ini_set('memcached.sess_sasl_username', $user);
    ini_set('memcached.sess_sasl_password', $password);
}

for ($n = 0; $n < 10; $n++) {
    foreach ($servers as $visits => $server) {
        session_save_path($server);
        session_id("session$n");
        check(session_start() && ($_SESSION['visits'] ?? 0) === $visits, "session $n on $server");
        $_SESSION['visits'] = $visits + 1;
        session_write_close();
    }
    check(session_start() && session_destroy(), 'destroy');
    session_id("session$n");
    check(session_start() && $_SESSION === [], 'a destroyed session is empty');
    session_write_close();
}

foreach ($user ? [true] : [true, false] as $binary) {
    $client = new Memcached();
    $client->setOption(Memcached::OPT_BINARY_PROTOCOL, $binary);
    if ($user) {
        $client->setSaslAuthData($user, $password);
    }
    $client->addServer(...explode(':', $servers[0]));
    check(str_starts_with($client->getVersion()[$servers[0]], '1.6.'), 'getVersion');
    check($client->getStats()[$servers[0]]['pid'] > 0, 'getStats');
    $items = ['a' => [1, 2], 'b' => 2.5, 'c' => 'text'];
    check($client->setMulti($items) && $client->getMulti(['a', 'none', 'b', 'c']) === $items, 'getMulti');
    check($client->touch('a', 100) && !$client->touch('none', 100) && $client->get('a') === [1, 2], 'touch');
}
echo 'ok php-memcached ', phpversion('memcached'), "\n";
