import java.io.FileOutputStream;
import java.io.IOException;
import java.io.OutputStream;
import java.io.PrintStream;
import java.io.UncheckedIOException;
import java.time.Duration;
import java.util.HashMap;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.Callable;
import java.util.stream.Stream;

import com.fasterxml.jackson.databind.ObjectMapper;
import net.sourceforge.argparse4j.inf.ArgumentParser;
import org.apache.kafka.clients.consumer.ConsumerGroupMetadata;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.consumer.OffsetAndMetadata;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.KafkaException;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;
import org.apache.kafka.tools.TransactionalMessageCopier;

/**
 * Clients that record what they are told, until the standard input ends. See clients/recording_clients.py.
 *
 * Arguments: ADDRESS FOLDER, and the partitions of the idempotent producer, the transactional producer and the consumer.
 */
public class RecordingClients {
    private static final ObjectMapper JSON = new ObjectMapper();
    private static final TopicPartition INPUT = new TopicPartition("input", 0);
    private static final int TIMEOUT_MS = 900_000;
    private static final int SEND_INTERVAL_MS = 40;
    private static final int ABORT_EVERY = 4;
    private static String address;
    private static String folder;

    private final String name;
    private final OutputStream history;
    private int number;
    private long copied;

    private RecordingClients(String name) throws IOException {
        this.name = name;
        history = new FileOutputStream(folder + "/" + name + ".jsonl", true);
    }

    public static void main(String[] arguments) throws IOException {
        address = arguments[0];
        folder = arguments[1];
        start(() -> new RecordingClients("java-idempotent").produce(parsePartitions(arguments[2])));
        start(() -> new RecordingClients("java-transactional").transact(parsePartitions(arguments[3])));
        start(() -> new RecordingClients("java-consumer").consume(parsePartitions(arguments[4])));
        start(() -> new RecordingClients("copier").copy());
        System.in.read();
        Runtime.getRuntime().halt(0);
    }

    private static void start(Callable<Void> client) {
        new Thread(() -> {
            try {
                client.call();
            } catch (Exception error) {
                error.printStackTrace();
            }
        }).start();
    }

    private static List<TopicPartition> parsePartitions(String names) {
        return Stream.of(names.split(","))
            .map(name -> name.split("-"))
            .map(parts -> new TopicPartition(parts[0], Integer.parseInt(parts[1])))
            .toList();
    }

    private Void produce(List<TopicPartition> partitions) throws InterruptedException {
        var producer = createProducer(Map.of("enable.idempotence", true));
        for (;; number++) {
            send(producer, partitions.get(number % partitions.size()), null);
            Thread.sleep(SEND_INTERVAL_MS);
        }
    }

    private Void transact(List<TopicPartition> partitions) {
        while (true) {
            record("started");
            var producer = createProducer(Map.of("transactional.id", name, "transaction.timeout.ms", TIMEOUT_MS));
            try {
                producer.initTransactions();
                var group = resumeGroup();
                for (int turn = 1;; turn++) {
                    runTransaction(producer, partitions, group, turn % ABORT_EVERY != 0);
                }
            } catch (KafkaException | IllegalStateException error) {
                recordError("fatal", error);
                producer.close(Duration.ZERO);
            }
        }
    }

    private ConsumerGroupMetadata resumeGroup() {
        try (var consumer = createConsumer()) {
            var position = consumer.committed(Set.of(INPUT)).get(INPUT);
            record("resumed", "offset", position == null ? 0 : position.offset());
            return consumer.groupMetadata();
        }
    }

    private void runTransaction(
        KafkaProducer<String, String> producer, List<TopicPartition> partitions, ConsumerGroupMetadata group, boolean commits
    ) {
        number++;
        producer.beginTransaction();
        try {
            send(producer, partitions.get(0), number);
            producer.flush(); // so that a mishap can come between the writes
            partitions.stream().skip(1).forEach(partition -> send(producer, partition, number));
            producer.sendOffsetsToTransaction(Map.of(INPUT, new OffsetAndMetadata(number)), group);
            producer.flush();
            if (commits) {
                record("committing", "transaction", number);
                producer.commitTransaction();
                record("committed", "transaction", number);
                return;
            }
        } catch (KafkaException error) {
            recordError("failed", error);
        }
        producer.abortTransaction(); // throws after a fatal error
        record("aborted", "transaction", number);
    }

    private Void consume(List<TopicPartition> partitions) {
        var consumer = createConsumer();
        consumer.assign(partitions);
        partitions.forEach(partition -> record("assigned", "partition", partition.toString()));
        while (true) {
            try {
                for (var read : consumer.poll(Duration.ofSeconds(1))) {
                    String partition = read.topic() + "-" + read.partition();
                    record("read", "partition", partition, "offset", read.offset(), "value", read.value());
                }
            } catch (KafkaException error) {
                recordError("failed", error);
            }
        }
    }

    /** Runs Kafka's tool again whenever it fails. Its main method would end the process. */
    private Void copy() throws Exception {
        var createParser = TransactionalMessageCopier.class.getDeclaredMethod("argParser");
        createParser.setAccessible(true);
        var options = ((ArgumentParser) createParser.invoke(null)).parseArgs(new String[] {
            "--broker-list", address, "--input-topic", INPUT.topic(), "--input-partition", "0", "--output-topic", "output",
            "--consumer-group", name, "--transactional-id", name, "--transaction-size", "3",
            "--transaction-timeout", String.valueOf(TIMEOUT_MS), "--enable-random-aborts", "--use-group-metadata",
        });
        System.setOut(new PrintStream(OutputStream.nullOutputStream()) {
            @Override
            public void println(String status) {
                recordProgress(status);
            }
        });
        while (true) {
            record("started");
            copied = 0;
            try {
                TransactionalMessageCopier.runEventLoop(options);
                return null;
            } catch (KafkaException | IllegalStateException error) {
                recordError("fatal", error);
            }
        }
    }

    private void recordProgress(String status) {
        try {
            long total = JSON.readTree(status).get("totalProcessed").asLong();
            if (total > copied) {
                record("copied", "count", total - copied);
                copied = total;
            }
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
    }

    private void send(KafkaProducer<String, String> producer, TopicPartition target, Integer transaction) {
        String partition = target.toString();
        String value = name + "/" + number + "/" + partition;
        record("sent", "partition", partition, "value", value, "transaction", transaction);
        producer.send(new ProducerRecord<>(target.topic(), target.partition(), null, value), (stored, error) -> {
            if (error == null) {
                record("acknowledged", "partition", partition, "offset", stored.offset(), "value", value, "transaction", transaction);
            } else {
                recordError("failed", error);
            }
        });
    }

    private KafkaProducer<String, String> createProducer(Map<String, Object> added) {
        var settings = buildSettings(added);
        settings.putAll(Map.of("max.block.ms", TIMEOUT_MS, "delivery.timeout.ms", TIMEOUT_MS));
        return new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer());
    }

    private KafkaConsumer<String, String> createConsumer() {
        var settings = buildSettings(Map.of(
            "group.id", name, "enable.auto.commit", false, "auto.offset.reset", "earliest", "isolation.level", "read_committed"
        ));
        return new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer());
    }

    private Map<String, Object> buildSettings(Map<String, Object> added) {
        var settings = new HashMap<>(added);
        settings.putAll(Map.of("bootstrap.servers", address, "client.id", name, "reconnect.backoff.max.ms", 300));
        return settings;
    }

    private void recordError(String type, Exception error) {
        record(type, "detail", error.getCause() == null ? error.toString() : error + ": " + error.getCause());
    }

    /** The fields are pairs of a name and a value. */
    private synchronized void record(String type, Object... fields) {
        Map<Object, Object> event = new LinkedHashMap<>();
        event.put("type", type);
        event.put("time_ms", System.nanoTime() / 1_000_000);
        for (int at = 0; at < fields.length; at += 2) {
            event.put(fields[at], fields[at + 1]);
        }
        try {
            history.write((JSON.writeValueAsString(event) + "\n").getBytes());
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
    }
}
