import os

DEBUG = True
SECRET_KEY = "only for this example"
INSTALLED_APPS = ["shop"]
ROOT_URLCONF = "shop.urls"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"

# libpq finds the server in PGHOST, PGPORT, PGUSER and PGPASSWORD.
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "shop"}}

REDIS_URL = os.environ.get("REDIS_URL", "redis://127.0.0.1:6379")
KAFKA_BOOTSTRAP_SERVERS = os.environ.get("KAFKA_BOOTSTRAP_SERVERS", "127.0.0.1:9092")
KAFKA_LOGIN = {}
if "KAFKA_USER" in os.environ:
    KAFKA_LOGIN = {
        "security.protocol": "SASL_PLAINTEXT",  # SASL_SSL with TLS
        "sasl.mechanism": "SCRAM-SHA-256",
        "sasl.username": os.environ["KAFKA_USER"],
        "sasl.password": os.environ["KAFKA_PASSWORD"],
    }

CACHE_DATABASE = int(os.environ.get("CACHE_DATABASE", 8))
CACHES = {
    "default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": f"{REDIS_URL}/{CACHE_DATABASE}"}
}
CELERY_BROKER_URL = f"{REDIS_URL}/0"
CELERY_BROKER_TRANSPORT = "shop.triune:Transport"
