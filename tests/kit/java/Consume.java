import java.io.BufferedOutputStream;
import java.io.PrintStream;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.zip.CRC32;

import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.consumer.ConsumerRecords;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;

/**
 * Consumes all partitions of some topics from their beginning, with default settings.
 *
 * Arguments: ADDRESS SECONDS TOPIC... It ends after SECONDS, or when it has reached the end offsets that it found at
 * the start. It prints "start TIME", and for each record "record TIME TOPIC PARTITION OFFSET TIMESTAMP BYTES CRC", with
 * the size and the CRC-32 of the value.
 */
public class Consume {
    public static void main(String[] arguments) {
        PrintStream out = new PrintStream(new BufferedOutputStream(System.out));
        Map<String, Object> settings = Map.of("bootstrap.servers", arguments[0]);
        try (var consumer = new KafkaConsumer<>(settings, new ByteArrayDeserializer(), new ByteArrayDeserializer())) {
            List<TopicPartition> partitions = new ArrayList<>();
            for (String topic : List.of(arguments).subList(2, arguments.length)) {
                consumer.partitionsFor(topic).forEach(info -> partitions.add(new TopicPartition(topic, info.partition())));
            }
            Map<TopicPartition, Long> ends = new HashMap<>(consumer.endOffsets(partitions));
            consumer.assign(partitions);
            consumer.beginningOffsets(partitions).forEach(consumer::seek);
            long startMs = System.currentTimeMillis();
            long deadlineMs = startMs + 1000 * Long.parseLong(arguments[1]);
            out.println("start " + startMs);
            while (!ends.isEmpty() && System.currentTimeMillis() < deadlineMs) {
                ConsumerRecords<byte[], byte[]> records = consumer.poll(Duration.ofMillis(100));
                long nowMs = System.currentTimeMillis();
                for (ConsumerRecord<byte[], byte[]> record : records) {
                    CRC32 crc = new CRC32();
                    crc.update(record.value());
                    out.println("record " + nowMs + " " + record.topic() + " " + record.partition() + " " + record.offset()
                        + " " + record.timestamp() + " " + record.value().length + " " + crc.getValue());
                }
                ends.entrySet().removeIf(end -> consumer.position(end.getKey()) >= end.getValue());
            }
        }
        out.flush();
    }
}
