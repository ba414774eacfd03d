<?php
// Counts with predis and phpredis, through Sentinel and as cluster clients, until standard input ends. Prints each line of input once
// every client has counted again. Its argument is JSON with `password`, and the ports `sentinel` and `redis_cluster`.

error_reporting(E_ALL & ~E_DEPRECATED);
ini_set('display_errors', 'stderr');
require 'Predis/Autoloader.php';
Predis\Autoloader::register();

$settings = json_decode($argv[1], true);
$password = $settings['password'];
$addresses = fn ($port, $scheme) => array_map(fn ($number) => "{$scheme}127.0.0.1:$number", $settings[$port]);

// phpredis leaves it to the application to ask the Sentinels.
function masterOf(array $sentinels, string $password): Redis
{
    foreach ($sentinels as $port) {
        try {
            if ($address = (new RedisSentinel('127.0.0.1', $port, 5.0))->getMasterAddrByName('db1')) {
                $client = new Redis();
                $client->connect($address[0], (int) $address[1], 5.0);
                $client->auth($password);
                $client->select(1);
                return $client;
            }
        } catch (RedisException) {
            continue;
        }
    }
    throw new RedisException('no Sentinel names a master that is up');
}

$predis = fn ($name, $database) => new Predis\Client($addresses('sentinel', 'tcp://'), [
    'replication' => 'sentinel',
    'service' => $name,
    'parameters' => ['password' => $password, 'database' => $database],
]);
$clients = [
    'predis-db1' => $predis('db1', 1),
    'predis-mymaster' => $predis('mymaster', 0),
    'predis-cluster' => new Predis\Client($addresses('redis_cluster', 'tcp://'), [
        'cluster' => 'redis',
        'parameters' => ['password' => $password],
    ]),
    'phpredis-sentinel' => null,
    'phpredis-cluster' => null,
];
// These two are made again after an error, as for a new web request.
$makers = [
    'phpredis-sentinel' => fn () => masterOf($settings['sentinel'], $password),
    'phpredis-cluster' => fn () => new RedisCluster(null, $addresses('redis_cluster', ''), 5.0, 5.0, false, $password),
];

$counts = [];
while ($line = fgets(STDIN)) {
    foreach (array_keys($clients) as $name) {
        for ($n = 0; $n < 24;) {
            try {
                $clients[$name] ??= $makers[$name]();
                $count = $clients[$name]->incr("$name:$n") ?: throw new RuntimeException('an error reply');
            } catch (Exception $error) {
                fwrite(STDERR, "$name: {$error->getMessage()}\n");
                $clients[$name] = isset($makers[$name]) ? null : $clients[$name];
                usleep(50_000);
                continue;
            }
            // A write whose reply is lost may be repeated, so a counter can skip a number. It never goes back.
            if ($count <= ($counts["$name:$n"] ?? 0)) {
                exit("$name:$n fell to $count\n");
            }
            $counts["$name:" . $n++] = $count;
        }
    }
    echo $line;
}
