"""Errors that differ in an HTTP status or a host have different patterns; ids, amounts and times do not."""

import pytest

from flowfabric.core.error_patterns import coarse_pattern_of, common_text, pattern_of

STATUSES = [
    "RuntimeError: payment provider answered HTTP {}",
    "RuntimeError: payment provider answered {} for the order",
    "RuntimeError: the gateway responded with {}.",
    "RuntimeError: got a {} from the bank",
    "RuntimeError: HTTP/1.1 {}",
    "RuntimeError: unexpected status {}",
    "RuntimeError: status code was {}",
    "RuntimeError: <Response [{}]>",
    "RuntimeError: {{'status_code': {}, 'retry': True}}",
    'RuntimeError: {{"statusCode":{}}}',
    "RuntimeError: 'the provider said HTTP {}'",
    "ApiError: http_status={} request=req_9",
    "HTTPError: {} Server Error: for url: /charges",
    "HTTPError: HTTP Error {}: ",
    "ClientResponseError: {}, message='', url='/charges'",
    "ClientError: An error occurred ({}) when calling the HeadObject operation",
    "InternalServerError: Error code: {} - busy",
    "OverloadedError: {} Overloaded",
    "ModelHTTPError: status_code: {}, model_name: small, body: None",
    "RetryError: too many {} error responses",
    "HTTPException: {}: no",
    "RuntimeError: Request failed: {}",
    "RuntimeError: charge failed: {} {{'id': 7}}",
    "RuntimeError: the bank returned {} response",
    "RuntimeError: received {} from the bank",
    "RuntimeError: {{'code': {}}}",
    "ProviderError: {}",
]
HOSTS = [
    "TimeoutError: {} timed out",
    "TimeoutError: {}:443 timed out",
    "OSError: cannot reach {}.",
    "HTTPStatusError: Server error '503 Service Unavailable' for url 'https://{}/charges/7'",
    "ConnectionError: HTTPSConnectionPool(host='{}', port=443): Max retries exceeded with url: /7",
    'OperationalError: connection to server at "{}", port 5432 failed: Connection refused',
    'OperationalError: could not translate host name "{}" to address',
    "ConnectionError: Error 111 connecting to {}:6379. Connection refused.",
    "OSError: cannot reach postgresql://ana:***@{}/work",
]
VALUES = [
    ("ValueError: order {} was declined", 503, 402),
    ("ValueError: {} EUR is above the limit", 503, 402),
    ("ValueError: the query returned {} rows", 503, 402),
    ("ValueError: got {}.50 instead", 503, 402),
    ("TimeoutError: failed after {} ms", 503, 402),
    ("LookupError: order {} not found", 503, 402),
    ("ValueError: quantity must be at most 100, got {}", 503, 402),
    ("ValueError: expected 1000, received {}", 503, 402),
    ("ValueError: could not resolve 'SKU-{}'", 7, 8),
    ("OSError: lost connection to device-{}", 7, 8),
    ("OSError: cannot lock order:{}", 1_007, 1_008),
    ("OSError: no answer from http://127.0.0.1:{}/status", 50_001, 50_002),
    ("ValueError: cannot host {} guests", 7, 8),
    ("KeyError: {}", 503, 402),
    ("TimeoutError: no answer since {}", "2027-01-05T10:00:00Z", "2027-01-06T11:00:00Z"),
    ("OSError: cannot read {}", "a/report.pdf", "b/plan.md"),
    ("OSError: cannot read {}", "report.pdf", "setup.py"),
    ("ValueError: {} has no account", "ada@bank.example", "bob@sms.example"),
    ("ValueError: {} has no account", "ada.lovelace", "bob.smith"),
    ("ValueError: no customer {}", "'ada'", "'bob'"),
    ("HTTPError: 503 Server Error: for url: https://pay.example/orders/{}", 503, 402),
    ("OSError: cannot reach https://{}:***@pay.example/", "ada", "bob"),
    ("OSError: connection from 10.0.0.1:{} was reset", 50_001, 50_002),
]


@pytest.mark.parametrize("error", STATUSES)
def test_statuses_stay(error):
    for status in ("503", "402", "529"):
        assert status in pattern_of(error.format(status))


@pytest.mark.parametrize("error", HOSTS)
def test_hosts_stay(error):
    for host in ("bank.example", "api-2.sms.co.uk", "10.0.0.7", "db.default.svc.cluster.local"):
        assert host in pattern_of(error.format(host))


@pytest.mark.parametrize(
    "error", ["{}:8080 timed out", "Can't connect to MySQL server on '{}'", "http://{}/a"]
)
def test_a_host_without_a_domain_stays_if_its_place_shows_it(error):
    assert "db1" in pattern_of(error.format("db1"))


@pytest.mark.parametrize(("error", "one", "other"), VALUES)
def test_other_values_go(error, one, other):
    assert pattern_of(error.format(one)) == pattern_of(error.format(other))


def test_an_error_without_status_and_host_stays_in_the_group_that_an_earlier_release_has_given_it():
    error = "boto.S3Error: no 'a b' in /tmp/7, isn't there (try=3)"
    assert pattern_of(error) == coarse_pattern_of(error) == "boto.S3Error: no … in …, isn't there (try=…)"


def test_the_common_text_has_no_secret():
    assert common_text(["cannot reach postgresql://ana:hunter2@db/work"]).endswith("ana:***@db/work")
