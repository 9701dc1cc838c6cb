"""Node reports and their recovery points, which watch mode and mirror mode write to the bucket."""
