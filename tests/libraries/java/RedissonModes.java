package libraries;

import java.util.List;
import java.util.Map;
import java.util.concurrent.Callable;
import java.util.concurrent.TimeUnit;
import java.util.function.Consumer;
import org.redisson.Redisson;
import org.redisson.api.options.KeysScanOptions;
import org.redisson.client.codec.StringCodec;
import org.redisson.config.Config;

/** Redisson, which reads and scans on replicas by default. */
final class RedissonModes {
    private RedissonModes() {}

    static Map<String, Callable<Client>> all() {
        var roles = urls(Nodes.ROLE);
        return Map.of(
                "redisson-single", () -> of(config -> config.useSingleServer()
                        .setAddress(urls(Nodes.REDIS)[0]).setDatabase(1)),
                "redisson-sentinel", () -> of(config -> config.useSentinelServers()
                        .setMasterName("db1").setDatabase(1).addSentinelAddress(urls(Nodes.SENTINEL))),
                "redisson-mymaster", () -> of(config -> config.useSentinelServers()
                        .setMasterName("mymaster").addSentinelAddress(urls(Nodes.SENTINEL))),
                "redisson-replicated", () -> of(config -> config.useReplicatedServers()
                        .setDatabase(1).addNodeAddress(roles)),
                "redisson-master-slave", () -> of(config -> config.useMasterSlaveServers()
                        .setDatabase(1).setMasterAddress(roles[0]).addSlaveAddress(roles[1], roles[2])),
                "redisson-cluster", () -> of(config -> config.useClusterServers().addNodeAddress(urls(Nodes.CLUSTER))));
    }

    private static Client of(Consumer<Config> mode) {
        var config = new Config().setPassword(Nodes.TOKEN).setCodec(StringCodec.INSTANCE);
        mode.accept(config);
        var redisson = Redisson.create(config);
        Client.Check check = key -> {
            var scanned = redisson.getKeys().getKeysStream(KeysScanOptions.defaults().pattern(key).chunkSize(1000));
            Client.require(scanned.anyMatch(key::equals), "a scan does not find the counter");
            // An earlier attempt that timed out may hold its lock.
            var lock = redisson.getLock(key + ":lock:" + System.nanoTime());
            Client.require(lock.tryLock(0, 10, TimeUnit.SECONDS), "the lock is held");
            lock.unlock();
            Client.require(!lock.isLocked(), "the lock is still held");
        };
        return new Client(
                key -> redisson.getAtomicLong(key).incrementAndGet(), key -> redisson.getBucket(key).get(), check);
    }

    private static String[] urls(List<String> nodes) {
        return nodes.stream().map(node -> "redis://" + node).toArray(String[]::new);
    }
}
