"""The Ray back end: sessions, host actors, autoscaling and the transport of models."""
