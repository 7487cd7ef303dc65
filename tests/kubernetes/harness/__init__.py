"""The cluster of the tests, and the store, the releases and the readers in it."""
