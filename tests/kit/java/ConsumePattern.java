import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.consumer.SubscriptionPattern;
import org.apache.kafka.common.TopicCollection;
import org.apache.kafka.common.Uuid;
import org.apache.kafka.common.serialization.StringDeserializer;

/**
 * Subscribes to a pattern with the consumer group protocol, whose assignments have only topic ids.
 *
 * Arguments: ADDRESS GROUP PATTERN COUNT. It prints "TOPIC OFFSET KEY" for COUNT records. It then describes the last
 * record's topic and an unknown topic by id, and prints the name and the error.
 */
void main(String[] arguments) throws Exception {
    Map<String, Object> address = Map.of("bootstrap.servers", arguments[0]);
    var settings = new HashMap<>(address);
    settings.putAll(Map.of("group.id", arguments[1], "group.protocol", "consumer", "auto.offset.reset", "earliest"));
    var lines = new ArrayList<String>();
    try (var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer())) {
        consumer.subscribe(new SubscriptionPattern(arguments[2]));
        var deadline = Instant.now().plusSeconds(30);
        while (lines.size() < Integer.parseInt(arguments[3]) && Instant.now().isBefore(deadline)) {
            for (var record : consumer.poll(Duration.ofMillis(100))) {
                lines.add(record.topic() + " " + record.offset() + " " + record.key());
            }
        }
    }
    lines.forEach(IO::println);
    try (var admin = Admin.create(address)) {
        var name = lines.getLast().split(" ")[0];
        var known = admin.describeTopics(List.of(name)).allTopicNames().get().get(name).topicId();
        for (var id : List.of(known, Uuid.randomUuid())) {
            try {
                IO.println(admin.describeTopics(TopicCollection.ofTopicIds(List.of(id))).allTopicIds().get().get(id).name());
            } catch (ExecutionException error) {
                IO.println(error.getCause().getClass().getSimpleName());
            }
        }
    }
}
