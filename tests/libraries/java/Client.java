package libraries;

import java.util.function.Function;
import java.util.function.ToLongFunction;

/**
 * One mode of a library.
 *
 * @param increment adds 1 to the counter with a key, and returns it
 * @param read returns that counter, from a replica if the mode has any
 * @param check tries something else that the library offers, and throws unless that works
 */
record Client(ToLongFunction<String> increment, Function<String, Object> read, Check check) {
    /** A check that gets the key of the client's counter. */
    interface Check {
        void run(String key) throws Exception;
    }

    Client(ToLongFunction<String> increment, Function<String, Object> read) {
        this(increment, read, _ -> {});
    }

    static void require(boolean holds, String otherwise) {
        if (!holds) {
            throw new IllegalStateException(otherwise);
        }
    }
}
