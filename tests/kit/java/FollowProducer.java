import java.nio.ByteBuffer;
import java.time.Duration;
import java.util.Arrays;
import java.util.List;
import java.util.Map;
import java.util.Random;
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
 * Produces keyed records at a steady rate to an empty topic, and consumes them. Both clients have default settings.
 *
 * Arguments: ADDRESS TOPIC RECORDS_PER_SECOND START_MS END_MS. The producer begins at once and stops at END_MS. It
 * prints "delay MEDIAN P99" in microseconds, for the records that were produced from START_MS on. It fails unless all
 * records arrive.
 */
public class FollowProducer {
    private static final int VALUE_BYTES = 200;
    private static final long TIMEOUT_MS = 60_000;

    public static void main(String[] arguments) {
        Map<String, Object> settings = Map.of("bootstrap.servers", arguments[0]);
        String topic = arguments[1];
        int recordsPerSecond = Integer.parseInt(arguments[2]);
        long startMs = Long.parseLong(arguments[3]);
        long endMs = Long.parseLong(arguments[4]);
        LongStream.Builder delays = LongStream.builder();
        try (var consumer = new KafkaConsumer<>(settings, new ByteArrayDeserializer(), new ByteArrayDeserializer())) {
            List<TopicPartition> partitions = consumer.partitionsFor(topic).stream()
                .map(info -> new TopicPartition(topic, info.partition())).toList();
            consumer.assign(partitions);
            partitions.forEach(partition -> consumer.seek(partition, 0));
            var produced = CompletableFuture.supplyAsync(() -> produce(settings, topic, recordsPerSecond, endMs));
            for (long consumed = 0; !produced.isDone() || consumed < produced.join();) {
                if (System.currentTimeMillis() > endMs + TIMEOUT_MS) {
                    throw new IllegalStateException("only " + consumed + " records have arrived");
                }
                for (ConsumerRecord<byte[], byte[]> record : consumer.poll(Duration.ofMillis(100))) {
                    consumed++;
                    if (record.timestamp() >= startMs) {
                        delays.add((System.nanoTime() - ByteBuffer.wrap(record.value()).getLong()) / 1000);
                    }
                }
            }
        }
        long[] sorted = delays.build().toArray();
        Arrays.sort(sorted);
        System.out.println("delay " + sorted[sorted.length / 2] + " " + sorted[sorted.length * 99 / 100]);
    }

    /** Returns the number of records. Each value begins with the time at which it was due. */
    private static long produce(Map<String, Object> settings, String topic, int recordsPerSecond, long endMs) {
        Random random = new Random(1);
        long sent = 0;
        try (var producer = new KafkaProducer<>(settings, new ByteArraySerializer(), new ByteArraySerializer())) {
            producer.partitionsFor(topic);
            for (long startNs = System.nanoTime(); System.currentTimeMillis() < endMs; sent++) {
                long dueNs = startNs + sent * 1_000_000_000L / recordsPerSecond;
                LockSupport.parkNanos(dueNs - System.nanoTime());
                byte[] value = new byte[VALUE_BYTES];
                random.nextBytes(value);
                ByteBuffer.wrap(value).putLong(dueNs);
                producer.send(new ProducerRecord<>(topic, ("key-" + random.nextInt()).getBytes(), value));
            }
        }
        return sent;
    }
}
