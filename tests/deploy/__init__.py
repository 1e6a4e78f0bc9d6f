"""The release archive, the container image and the Helm chart."""
