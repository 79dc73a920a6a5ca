package org.apache.kafka.common.utils;

/** Kafka 4.4 has moved this class, which the connectors of 4.3 still call. */
public final class AppInfoParser {
    public static String getVersion() {
        return org.apache.kafka.common.utils.internals.AppInfoParser.getVersion();
    }
}
