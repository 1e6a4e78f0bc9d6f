<?php
// Usage: backlog_symfony.php URL ITEMS. One script deletes all items that have a tag.
require 'Symfony/Component/Cache/autoload.php';

use Symfony\Component\Cache\Adapter\RedisTagAwareAdapter;

[, $url, $count] = $argv;
$cache = new RedisTagAwareAdapter(RedisTagAwareAdapter::createConnection($url));
$chunks = array_chunk(array_map(fn ($number) => sprintf('page%070d', $number), range(1, $count)), 500);

function hits($cache, $chunks) {
    $hits = 0;
    foreach ($chunks as $keys) {
        foreach ($cache->getItems($keys) as $item) {
            $hits += (int) $item->isHit();
        }
    }
    return $hits;
}

foreach ($chunks as $keys) {
    foreach ($cache->getItems($keys) as $item) {
        $cache->saveDeferred($item->set('<html>')->tag('pages'));
    }
    assert($cache->commit());
}
assert(hits($cache, $chunks) == $count);
assert($cache->invalidateTags(['pages']));
assert(hits($cache, $chunks) === 0);
