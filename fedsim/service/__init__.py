"""The HTTP service of `fedsim serve`: a REST API, a live dashboard and Prometheus metrics for a results database.

The service also receives events from runs on other machines. Only this package imports FastAPI, and only
`fedsim serve` loads this package.
"""
