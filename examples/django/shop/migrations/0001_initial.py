from django.db import migrations, models


class Migration(migrations.Migration):
    initial = True
    operations = [
        migrations.CreateModel(
            name="Order",
            fields=[
                ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                ("amount", models.IntegerField()),
                ("paid", models.BooleanField(db_default=False)),
                ("shipped", models.BooleanField(db_default=False)),
            ],
            options={"db_table": "orders"},
        ),
    ]
