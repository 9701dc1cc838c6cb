"""The recovery drill: Kafka Streams and Kafka Connect lose their cluster, and continue on a recovered one."""
