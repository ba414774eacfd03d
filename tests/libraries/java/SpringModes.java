package libraries;

import java.util.Map;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.Callable;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;
import java.util.function.BooleanSupplier;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.boot.builder.SpringApplicationBuilder;
import org.springframework.data.redis.core.StringRedisTemplate;
import org.springframework.session.Session;
import org.springframework.session.SessionRepository;
import org.springframework.session.events.SessionDeletedEvent;

/** Spring Boot with Spring Session. The files of properties are the examples of docs/discovery.md. */
final class SpringModes {
    private static final String REDIS = "--spring.data.redis.";
    private static final String INDEXED = "--spring.session.data.redis.repository-type=indexed";

    /** Lettuce never pings a subscriber's connection, so one to a frozen master stays silent. */
    static volatile boolean isMasterFrozen;

    /** An application that is configured by its properties alone. */
    @EnableAutoConfiguration
    static class Application {}

    private SpringModes() {}

    static Map<String, Callable<Client>> all() {
        return Map.of(
                "spring-single", () -> of(
                        () -> true,
                        INDEXED,
                        REDIS + "url=redis://:" + Nodes.TOKEN + "@" + Nodes.REDIS.get(0) + "/1"),
                "spring-sentinel", () -> of(
                        () -> !isMasterFrozen,
                        "--spring.config.location=sentinel.properties",
                        REDIS + "sentinel.nodes=" + String.join(",", Nodes.SENTINEL)),
                "spring-cluster", () -> of(
                        () -> false,
                        "--spring.config.location=cluster.properties",
                        REDIS + "cluster.nodes=" + String.join(",", Nodes.CLUSTER)));
    }

    private static Client of(BooleanSupplier getsEvents, String... arguments) {
        var context = new SpringApplicationBuilder(Application.class)
                .properties("server.address=127.0.0.1", "server.port=0", "spring.main.banner-mode=off")
                .run(arguments);
        var deleted = new LinkedBlockingQueue<String>();
        context.addApplicationListener(event -> {
            if (event instanceof SessionDeletedEvent deletion) {
                deleted.add(deletion.getSessionId());
            }
        });
        SessionRepository<?> sessions = context.getBean(SessionRepository.class);
        var values = context.getBean(StringRedisTemplate.class).opsForValue();
        return new Client(values::increment, values::get, _ -> check(sessions, deleted, getsEvents));
    }

    /** Stores a session, reads it and deletes it. The indexed repository learns of that by a keyspace event. */
    private static <S extends Session> void check(
            SessionRepository<S> sessions, BlockingQueue<String> deleted, BooleanSupplier getsEvents)
            throws InterruptedException {
        S session = sessions.createSession();
        session.setAttribute("user", "ada");
        sessions.save(session);
        S found = sessions.findById(session.getId());
        Client.require("ada".equals(found.getAttribute("user")), "the session has changed");
        sessions.deleteById(session.getId());
        Client.require(sessions.findById(session.getId()) == null, "the session is not deleted");
        if (getsEvents.getAsBoolean()) {
            for (String id = ""; !id.equals(session.getId()); ) {
                id = deleted.poll(10, TimeUnit.SECONDS);
                Client.require(id != null, "no event tells of the session's deletion");
            }
        }
    }
}
