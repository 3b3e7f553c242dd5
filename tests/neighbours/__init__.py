"""One caller's trouble does not reach the others that share its clerk, proxy or channel."""
