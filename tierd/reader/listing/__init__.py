"""Lists the objects of many partitions with few LIST requests, and reads what the reports and notices say of them."""
