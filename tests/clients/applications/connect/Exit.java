package org.apache.kafka.common.utils;

/** Kafka 4.4 has moved this class, which the connectors of 4.3 still call. */
public final class Exit {
    public static void exit(int status) {
        System.exit(status);
    }

    public static void addShutdownHook(String name, Runnable hook) {
        Runtime.getRuntime().addShutdownHook(new Thread(hook, name));
    }
}
