"""Popular Redis packages, used as in their documentation. All tests share one cluster with a proxy.

Some packages hide errors, so each test checks what its package should achieve, not only that nothing was
raised.
"""

import asyncio
import threading
import time

import pytest

from shardkv.testing import ThrowawayCluster
from shardkv_ops.local.ports import free_port_base

pytestmark = [
    pytest.mark.processes,
    pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::ResourceWarning"),
]


@pytest.fixture(scope="module")
def port():
    port = free_port_base(1)
    with ThrowawayCluster(redis_port=port):
        yield port


@pytest.fixture
def url(port):
    redis = pytest.importorskip("redis")
    yield f"redis://127.0.0.1:{port}/0"
    with redis.Redis(port=port) as client:
        client.flushdb()


@pytest.fixture(scope="module")
def django(port):
    """Django with its own cache and that of django-redis."""
    django = pytest.importorskip("django")
    from django.conf import settings

    location = f"redis://127.0.0.1:{port}/"
    settings.configure(
        CACHES={
            "default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": f"{location}1"},
            "django_redis": {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": f"{location}2"},
        },
        SESSION_ENGINE="django.contrib.sessions.backends.cache",
        INSTALLED_APPS=["django.contrib.sessions"],
        SECRET_KEY="of a test",
    )
    django.setup()
    return django


def test_redis_py_lets_one_owner_of_a_lock_in_at_a_time(url):
    import redis

    counted = []

    def work():
        with redis.Redis.from_url(url) as client:
            for _ in range(5):
                with client.lock("lock", timeout=30, sleep=0.001):
                    before = int(client.get("n") or 0)
                    client.set("n", before + 1)
                    counted.append(before)

    threads = [threading.Thread(target=work) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert sorted(counted) == list(range(20))
    with redis.Redis.from_url(url) as client:
        lock = client.lock("lock", timeout=10)
        assert lock.acquire()
        assert lock.extend(20)
        assert 20 < client.ttl("lock") <= 30
        assert lock.reacquire()
        assert client.ttl("lock") <= 10
        client.set("lock", "of another")
        with pytest.raises(redis.exceptions.LockError):
            lock.release()


def test_redlock_py_locks_and_unlocks(url):
    redlock = pytest.importorskip("redlock")
    locks = redlock.Redlock([url], retry_count=1)
    lock = locks.lock("resource", 30_000)
    assert lock
    assert not locks.lock("resource", 30_000)
    locks.unlock(lock)
    assert locks.lock("resource", 30_000)


def test_djangos_cache_works_through_the_proxy(django):
    from django.core.cache import cache

    assert cache.add("a", [1, 2], 60)
    assert not cache.add("a", 3, 60)
    assert cache.get("a") == [1, 2]
    cache.set("n", 5, 60)
    assert cache.incr("n") == 6
    assert cache.touch("n", 100)
    many = {f"key{n}": n for n in range(9000)}
    assert cache.set_many(many, 60) == []
    assert cache.get_many(many) == many
    cache.delete_many(many)
    assert cache.get_many(many) == {}
    assert cache.get_or_set("made", lambda: "value") == "value"
    cache.clear()
    assert cache.get("a") is None


def test_djangos_sessions_and_rate_limits_work_through_the_proxy(django):
    from django.contrib.sessions.backends.cache import SessionStore
    from django.test import RequestFactory

    ratelimit = pytest.importorskip("django_ratelimit.core")
    session = SessionStore()
    session["user"] = 7
    session.save()
    assert SessionStore(session.session_key)["user"] == 7
    session.flush()
    assert "user" not in SessionStore(session.session_key)

    request = RequestFactory().get("/")
    limited = [
        ratelimit.is_ratelimited(request, group="g", key="ip", rate="3/d", increment=True) for _ in range(5)
    ]
    assert limited == [False] * 3 + [True] * 2


def test_django_redis_works_through_the_proxy(django):
    pytest.importorskip("django_redis")
    from django.core.cache import caches

    cache = caches["django_redis"]
    cache.set("n", 1, timeout=50)
    assert cache.incr("n", 2) == 3
    assert 40 < cache.ttl("n") <= 50
    with pytest.raises(ValueError, match="not found"):
        cache.incr("none")
    cache.set_many({f"user:{n}": n for n in range(9000)}, timeout=60)
    assert len(list(cache.iter_keys("user:*"))) == 9000
    assert cache.delete_pattern("user:*") == 9000
    with cache.lock("lock", timeout=10):
        assert cache.keys("lock")
    cache.clear()


def test_cachelib_works_through_the_proxy(port):
    cachelib = pytest.importorskip("cachelib")
    cache = cachelib.RedisCache(port=port, default_timeout=60)
    assert cache.add("a", {"b": 1})
    assert not cache.add("a", 2)
    assert cache.inc("n", 2) == 2
    assert cache.set_many({"x": 1, "y": 2})
    assert cache.get_many("a", "x", "y", "z") == [{"b": 1}, 1, 2, None]
    assert cache.delete_many("x", "y") == ["x", "y"]
    assert cache.clear()
    assert not cache.has("a")


def test_flask_caching_and_flask_session_work_through_the_proxy(port, url):
    flask, caching = pytest.importorskip("flask"), pytest.importorskip("flask_caching")
    sessions = pytest.importorskip("flask_session")
    import redis

    app = flask.Flask("app")
    app.config |= {
        "CACHE_TYPE": "RedisCache",
        "CACHE_REDIS_URL": url,
        "SESSION_TYPE": "redis",
        "SESSION_REDIS": redis.Redis.from_url(url),
        "SECRET_KEY": "of a test",
    }
    cache, runs = caching.Cache(app), []
    sessions.Session(app)

    @cache.memoize(60)
    def slow(number):
        runs.append(number)
        return 2 * number

    @app.get("/")
    def visit():
        flask.session["visits"] = flask.session.get("visits", 0) + 1
        return f"{flask.session['visits']} {slow(4)}"

    browser, other = app.test_client(), app.test_client()
    assert [browser.get("/").text, browser.get("/").text, other.get("/").text] == ["1 8", "2 8", "1 8"]
    assert runs == [4]
    with app.app_context():
        cache.delete_memoized(slow)
    assert browser.get("/").text == "3 8"
    assert runs == [4, 4]


def test_starsessions_works_through_the_proxy(url):
    stores = pytest.importorskip("starsessions.stores.redis")

    async def use():
        store = stores.RedisStore(url)
        await store.write("id", b"data", lifetime=60, ttl=60)
        assert await store.read("id", lifetime=60) == b"data"
        await store.remove("id")
        assert await store.read("id", lifetime=60) == b""

    asyncio.run(use())


def test_aiocache_works_through_the_proxy(port):
    aiocache, lock = pytest.importorskip("aiocache"), pytest.importorskip("aiocache.lock")

    async def use():
        async with aiocache.RedisCache(port=port, namespace="aio:") as cache:
            await cache.set("n", 1, ttl=60)
            assert await cache.increment("n", 4) == 5
            await cache.multi_set([("x", "1"), ("y", "2")], ttl=60)
            assert await cache.multi_get(["x", "y", "z"]) == ["1", "2", None]
            async with lock.OptimisticLock(cache, "x") as optimistic:
                await optimistic.cas("3")
            with pytest.raises(lock.OptimisticLockError):
                async with lock.OptimisticLock(cache, "x") as optimistic:
                    await cache.set("x", "4")
                    await optimistic.cas("5")
            async with lock.RedLock(cache, "y", lease=5):
                assert await cache.exists("y-lock")
            assert not await cache.exists("y-lock")
            await cache.clear(namespace="aio:")
            assert await cache.get("x") is None

    asyncio.run(use())


def test_dogpile_runs_a_function_once_for_all_who_wait(port):
    pytest.importorskip("dogpile.cache")
    from dogpile.cache import make_region

    options = {
        "thread_local_lock": False,
        "host": "127.0.0.1",
        "port": port,
        "distributed_lock": True,
        "lock_sleep": 0.01,
        "lock_timeout": 20,
    }
    region = make_region().configure("dogpile.cache.redis", expiration_time=60, arguments=options)
    runs = []

    @region.cache_on_arguments()
    def slow(number):
        runs.append(number)
        time.sleep(0.1)  # Other callers arrive meanwhile.
        return number + 1

    threads = [threading.Thread(target=slow, args=(1,)) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert slow(1) == 2
    assert runs == [1]
    many = {f"key{n}": n for n in range(9000)}
    expiring = make_region().configure(
        "dogpile.cache.redis", arguments=options | {"redis_expiration_time": 600}
    )
    for each in (region, expiring):
        each.set_multi(many)
        assert each.get_multi(many) == list(many.values())
        each.delete_multi(many)
        assert not any(each.get_multi(many))


def test_cashews_works_through_the_proxy(url):
    cashews = pytest.importorskip("cashews")

    async def use():
        cache = cashews.Cache()
        cache.setup(url, suppress=False)
        await cache.set("a", {"b": 1}, expire="1m")
        assert await cache.get("a") == {"b": 1}
        assert await cache.set("a", 2, exist=False) is False
        assert [await cache.incr("n", expire=60) for _ in range(3)] == [1, 2, 3]
        assert 0 < await cache.get_expire("n") <= 60
        assert await cache.get_many("a", "none") == ({"b": 1}, None)
        await cache.set_many({"m1": 1, "m2": 2}, expire=60)
        await cache.delete_match("m*")
        assert await cache.get("m1") is None
        async with cache.lock("lock", expire=10):
            assert await cache.is_locked("lock")
        assert not await cache.is_locked("lock")
        await cache.clear()
        await cache.close()

    asyncio.run(use())


def test_limits_counts_by_fixed_and_by_sliding_windows(url):
    limits = pytest.importorskip("limits")
    storage = limits.storage.storage_from_string(url)
    rate = limits.parse("5/hour")
    for strategy in (
        limits.strategies.FixedWindowRateLimiter,
        limits.strategies.SlidingWindowCounterRateLimiter,
    ):
        limiter = strategy(storage)
        assert [limiter.hit(rate, strategy.__name__) for _ in range(7)] == [True] * 5 + [False] * 2
        assert limiter.get_window_stats(rate, strategy.__name__).remaining == 0
    assert storage.reset() >= 2
    assert limiter.test(rate, strategy.__name__)


def test_fastapi_cache_works_through_the_proxy(url):
    pytest.importorskip("fastapi_cache")
    from fastapi_cache import FastAPICache
    from fastapi_cache.backends.redis import RedisBackend
    from fastapi_cache.decorator import cache
    from redis import asyncio as aioredis

    runs = []

    @cache(expire=60, namespace="numbers")
    async def slow(number: int) -> int:
        runs.append(number)
        return 2 * number

    async def use():
        async with aioredis.from_url(url) as client:
            FastAPICache.init(RedisBackend(client), prefix="app")
            assert [await slow(1), await slow(1), await slow(2)] == [2, 2, 4]
            await FastAPICache.clear(namespace="numbers")
            assert await slow(1) == 2

    asyncio.run(use())
    FastAPICache.reset()
    assert runs == [1, 2, 1]


def test_the_mutex_of_redis_semaphore_is_renewed_and_released_by_its_holder(url):
    """This package is for Node, so the test sends its commands, with the scripts of version 5.8."""
    import redis

    renew = """
        local key = KEYS[1] local identifier = ARGV[1] local lockTimeout = ARGV[2]
        local value = redis.call('get', key)
        if value == identifier then redis.call('pexpire', key, lockTimeout) return 1 end
        return 0"""
    release = """
        local key = KEYS[1] local identifier = ARGV[1]
        if redis.call('get', key) == identifier then return redis.call('del', key) end
        return 0"""
    with redis.Redis.from_url(url) as client:
        assert client.set("mutex:a", "holder", px=10_000, nx=True)
        assert [client.eval(renew, 1, "mutex:a", token, 90_000) for token in ("other", "holder")] == [0, 1]
        assert client.pttl("mutex:a") > 10_000
        assert [client.eval(release, 1, "mutex:a", token) for token in ("other", "holder")] == [0, 1]
        assert not client.exists("mutex:a")
