from pathlib import Path

from django.db import migrations


class Migration(migrations.Migration):
    dependencies = [("shop", "0001_initial")]
    # Reversing keeps the schema, which may still hold pending calls. The SQL is idempotent.
    operations = [migrations.RunSQL(Path(__file__).with_name("triune.sql").read_text(), migrations.RunSQL.noop)]
