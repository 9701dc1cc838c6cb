"""Remote reads at a low rate, and unthrottled ones compared with a release."""
