import java.util.Map;
import java.util.Properties;
import java.util.TreeMap;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.streams.KafkaStreams;
import org.apache.kafka.streams.StoreQueryParameters;
import org.apache.kafka.streams.StreamsBuilder;
import org.apache.kafka.streams.kstream.Consumed;
import org.apache.kafka.streams.kstream.Materialized;
import org.apache.kafka.streams.state.QueryableStoreTypes;
import org.apache.kafka.streams.state.Stores;

/** Usage: BOOTSTRAP TOPIC STATE_DIR. Restores the topic as a table, and counts its keys by the first word of the value. */
public class RestoreTable {
    public static void main(String[] args) throws Exception {
        var builder = new StreamsBuilder();
        builder.globalTable(args[1], Consumed.with(Serdes.String(), Serdes.String()),
                Materialized.as(Stores.inMemoryKeyValueStore("table")));
        var config = new Properties();
        config.putAll(Map.of("application.id", "restore-table", "bootstrap.servers", args[0], "state.dir", args[2]));
        try (var streams = new KafkaStreams(builder.build(), config)) {
            System.out.println("restoring");
            streams.start();
            while (streams.state() == KafkaStreams.State.REBALANCING) {
                Thread.sleep(100);
            }
            var counts = new TreeMap<String, Integer>();
            var type = QueryableStoreTypes.<String, String>keyValueStore();
            try (var rows = streams.store(StoreQueryParameters.fromNameAndType("table", type)).all()) {
                rows.forEachRemaining(row -> counts.merge(row.value.split(" ")[0], 1, Integer::sum));
            }
            System.out.println(counts);
        }
    }
}
