from pathlib import Path

from django.db import migrations


class Migration(migrations.Migration):
    dependencies = [("shop", "0001_initial")]
    # Going back keeps the schema, in which calls may still wait. The SQL can run again.
    operations = [migrations.RunSQL(Path(__file__).with_name("triune.sql").read_text(), migrations.RunSQL.noop)]
