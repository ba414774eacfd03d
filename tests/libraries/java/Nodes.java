package libraries;

import java.util.List;

/** The settings of a trial. Each list has HOST:PORT of all nodes, and begins with one that is never stopped. */
final class Nodes {
    static final String TOKEN = System.getenv("TOKEN");
    static final List<String> REDIS = list("REDIS");
    static final List<String> ROLE = list("REDIS_ROLE");
    static final List<String> CLUSTER = list("REDIS_CLUSTER");
    static final List<String> SENTINEL = list("SENTINEL");

    private Nodes() {}

    private static List<String> list(String variable) {
        return List.of(System.getenv(variable).split(","));
    }
}
