import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.nio.ByteBuffer;
import java.time.Duration;
import java.util.Arrays;
import java.util.List;
import java.util.Map;
import java.util.SplittableRandom;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.locks.LockSupport;
import java.util.stream.LongStream;

import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;
import org.apache.kafka.common.serialization.ByteArraySerializer;

/**
 * Produces keyed records to an empty topic, and consumes them. Both clients have default settings.
 *
 * It reads commands from stdin, so that one warm JVM serves many measurements. When a command is complete, it prints a
 * line that begins with "done".
 *
 * - "connect ADDRESS TOPIC" creates the clients, and "close" closes them.
 * - "send RECORDS RECORDS_PER_SECOND LIMIT_MS" stops producing early after LIMIT_MS. A rate of 0 is unlimited. It fails
 *   unless all records arrive, and prints "done MEDIAN P99 RECORDS_PER_SECOND", with the delays in microseconds.
 */
public class FollowProducer {
    private static final int VALUE_BYTES = 200;
    private static final long TIMEOUT_NS = 120_000_000_000L;

    private final String topic;
    private final KafkaProducer<byte[], byte[]> producer;
    private final KafkaConsumer<byte[], byte[]> consumer;
    private final SplittableRandom random = new SplittableRandom(1);

    public static void main(String[] arguments) throws IOException {
        var commands = new BufferedReader(new InputStreamReader(System.in));
        FollowProducer clients = null;
        for (String line; (line = commands.readLine()) != null;) {
            String[] words = line.split(" ");
            String result = "";
            switch (words[0]) {
                case "connect" -> clients = new FollowProducer(words[1], words[2]);
                case "send" -> result = clients.send(
                    Long.parseLong(words[1]), Long.parseLong(words[2]), Long.parseLong(words[3]) * 1_000_000);
                case "close" -> clients.close();
                default -> throw new IllegalArgumentException("unknown command: " + line);
            }
            System.out.println("done " + result);
        }
    }

    private FollowProducer(String address, String topic) {
        Map<String, Object> settings = Map.of("bootstrap.servers", address);
        this.topic = topic;
        producer = new KafkaProducer<>(settings, new ByteArraySerializer(), new ByteArraySerializer());
        consumer = new KafkaConsumer<>(settings, new ByteArrayDeserializer(), new ByteArrayDeserializer());
        List<TopicPartition> partitions = producer.partitionsFor(topic).stream()
            .map(info -> new TopicPartition(topic, info.partition())).toList();
        consumer.assign(partitions);
        partitions.forEach(partition -> consumer.seek(partition, 0));
    }

    private void close() {
        producer.close();
        consumer.close();
    }

    private String send(long records, long recordsPerSecond, long limitNs) {
        LongStream.Builder delays = LongStream.builder();
        long startNs = System.nanoTime();
        long arrivedNs = startNs;
        var produced = CompletableFuture.supplyAsync(() -> produce(records, recordsPerSecond, limitNs));
        for (long consumed = 0; !produced.isDone() || consumed < produced.join();) {
            if (System.nanoTime() - arrivedNs > TIMEOUT_NS) {
                throw new IllegalStateException("only " + consumed + " records have arrived");
            }
            for (ConsumerRecord<byte[], byte[]> record : consumer.poll(Duration.ofMillis(100))) {
                consumed++;
                arrivedNs = System.nanoTime();
                delays.add((arrivedNs - ByteBuffer.wrap(record.value()).getLong()) / 1000);
            }
        }
        long[] sorted = delays.build().toArray();
        Arrays.sort(sorted);
        long rate = Math.round(sorted.length * 1e9 / (arrivedNs - startNs));
        return sorted[sorted.length / 2] + " " + sorted[(int) (sorted.length * 0.99)] + " " + rate;
    }

    /** Returns the number of records. Each value begins with the time at which it was due. */
    private long produce(long records, long recordsPerSecond, long limitNs) {
        long startNs = System.nanoTime();
        long sent = 0;
        for (long dueNs = startNs; sent < records && dueNs - startNs < limitNs; sent++) {
            if (recordsPerSecond == 0) {
                dueNs = System.nanoTime();
            } else {
                dueNs = startNs + sent * 1_000_000_000L / recordsPerSecond;
                LockSupport.parkNanos(dueNs - System.nanoTime());
            }
            byte[] value = new byte[VALUE_BYTES];
            random.nextBytes(value);
            ByteBuffer.wrap(value).putLong(dueNs);
            producer.send(new ProducerRecord<>(topic, ("key-" + random.nextInt()).getBytes(), value));
        }
        return sent;
    }
}
