<?php
// Usage: backlog_laravel.php URL JOBS. Delayed jobs of 1 KiB are due together, and one script moves them to the queue.
require 'Illuminate/autoload.php';

[, $url, $backlog] = $argv;
$container = new Illuminate\Container\Container();
$redis = new Illuminate\Redis\RedisManager($container, 'phpredis', ['default' => ['url' => $url]]);
$queue = new Illuminate\Queue\RedisQueue($redis, 'backlog');
$queue->setContainer($container);

for ($first = 0; $first < $backlog; $first += 500) {
    $pipeline = $redis->connection()->pipeline();
    for ($number = $first; $number < min($first + 500, $backlog); $number++) {
        // Laravel adds about 230 bytes.
        $queue->later(-1, 'Mail', str_pad($number, 900));
    }
    $pipeline->exec();
}
assert($redis->zcard('queues:backlog:delayed') == $backlog);
assert($queue->pop() !== null);
assert($redis->zcard('queues:backlog:delayed') === 0);
assert($redis->llen('queues:backlog') === $backlog - 1);
