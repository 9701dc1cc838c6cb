import java.time.Duration;
import java.util.HashMap;
import java.util.Map;
import java.util.Properties;

import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.common.utils.Utils;
import org.apache.kafka.connect.cli.ConnectDistributed;
import org.apache.kafka.streams.KafkaStreams;
import org.apache.kafka.streams.KeyValue;
import org.apache.kafka.streams.StreamsBuilder;
import org.apache.kafka.streams.Topology;
import org.apache.kafka.streams.kstream.Grouped;
import org.apache.kafka.streams.kstream.JoinWindows;
import org.apache.kafka.streams.kstream.KGroupedStream;
import org.apache.kafka.streams.kstream.KStream;
import org.apache.kafka.streams.kstream.Materialized;
import org.apache.kafka.streams.kstream.StreamJoined;
import org.apache.kafka.streams.kstream.TimeWindows;
import org.apache.kafka.streams.state.BuiltInDslStoreSuppliers;

/**
 * Runs a Connect worker and one Streams application per group protocol. An application's id is its protocol.
 *
 * Arguments: CONNECT_URL COMMIT_INTERVAL_MS PROTOCOL... The working directory has a file USER.properties with the
 * connection settings of each application and of "connect".
 */
public class Applications {
    private static final Duration WINDOW = Duration.ofSeconds(5);
    /** No record is ever late, so the results do not depend on the order of processing. */
    private static final Duration GRACE = Duration.ofDays(1);

    public static void main(String[] arguments) throws Exception {
        Thread.currentThread().setUncaughtExceptionHandler((thread, error) -> exit(error));
        for (int i = 2; i < arguments.length; i++) {
            startStreams(arguments[i], arguments[1]);
        }
        startConnect(arguments[0]);
    }

    /** Payments are SERIAL: "ACCOUNT,AMOUNT". A receipt has the key of its payment. */
    private static Topology buildTopology(String results) {
        StreamsBuilder builder = new StreamsBuilder();
        KStream<String, String> payments = builder.stream("payments");
        KStream<String, String> receipts = builder.stream("receipts");
        KGroupedStream<String, String> amounts = payments
            .map((serial, payment) -> KeyValue.pair(payment.split(",")[0], payment.split(",")[1]))
            .groupByKey(Grouped.as("accounts"));

        amounts.reduce(Applications::add, Materialized.as("sums"))
            .toStream((account, sum) -> "sum/" + account)
            .to(results);
        amounts.windowedBy(TimeWindows.ofSizeAndGrace(WINDOW, GRACE))
            .reduce(Applications::add, Materialized.as("windows"))
            .toStream((key, sum) -> "window/" + key.key() + "/" + key.window().start())
            .to(results);
        payments.join(
                receipts,
                (payment, receipt) -> payment.split(",")[1],
                JoinWindows.ofTimeDifferenceAndGrace(GRACE, GRACE),
                StreamJoined.as("receipts"))
            .selectKey((serial, amount) -> "join/" + serial)
            .to(results);
        return builder.build();
    }

    private static String add(String left, String right) {
        return Long.toString(Long.parseLong(left) + Long.parseLong(right));
    }

    private static void startStreams(String protocol, String commitIntervalMs) throws Exception {
        Properties settings = Utils.loadProps(protocol + ".properties");
        settings.put("application.id", protocol);
        settings.put("group.protocol", protocol);
        settings.put("processing.guarantee", "exactly_once_v2");
        settings.put("commit.interval.ms", commitIntervalMs);
        settings.put("default.key.serde", Serdes.StringSerde.class);
        settings.put("default.value.serde", Serdes.StringSerde.class);
        settings.put("state.dir", "state");
        settings.put("dsl.store.suppliers.class", BuiltInDslStoreSuppliers.InMemoryDslStoreSuppliers.class);
        settings.put("statestore.cache.max.bytes", "0"); // every update becomes a result
        settings.put("repartition.purge.interval.ms", "10000");
        settings.put("producer.transaction.timeout.ms", "120000"); // for a busy machine

        KafkaStreams streams = new KafkaStreams(buildTopology(protocol + "-results"), settings);
        streams.setUncaughtExceptionHandler(error -> {
            exit(error);
            return null;
        });
        streams.start();
    }

    /** The replication factors of Connect's own topics keep their default of 3. */
    private static void startConnect(String url) throws Exception {
        Map<String, String> connection = Utils.propsToStringMap(Utils.loadProps("connect.properties"));
        Map<String, String> settings = new HashMap<>();
        for (String prefix : new String[] {"", "producer.", "consumer.", "admin."}) {
            connection.forEach((name, value) -> settings.put(prefix + name, value));
        }
        settings.put("group.id", "connect");
        settings.put("listeners", url);
        settings.put("config.storage.topic", "connect-configs");
        settings.put("offset.storage.topic", "connect-offsets");
        settings.put("status.storage.topic", "connect-status");
        settings.put("key.converter", "org.apache.kafka.connect.storage.StringConverter");
        settings.put("value.converter", "org.apache.kafka.connect.storage.StringConverter");
        settings.put("offset.flush.interval.ms", "1000");
        settings.put("plugin.discovery", "service_load");
        settings.put("session.timeout.ms", "60000"); // for a busy machine
        new ConnectDistributed().startConnect(settings);
    }

    private static void exit(Throwable error) {
        error.printStackTrace();
        Runtime.getRuntime().halt(1);
    }
}
