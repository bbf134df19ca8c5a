locals {
  registry = "${var.region}-docker.pkg.dev/${var.project}/${google_artifact_registry_repository.images.repository_id}"
}

output "registry" {
  description = "For ../images/push."
  value       = local.registry
}

output "credentials" {
  description = "The commands that let kubectl into the cluster, and Docker into the registry."
  value       = <<-END
    gcloud container clusters get-credentials ${google_container_cluster.this.name} --project ${var.project} --location ${var.region} --dns-endpoint
    gcloud auth configure-docker --quiet ${var.region}-docker.pkg.dev
  END
}

output "kustomization" {
  description = "The farm's manifests with this project's names, as `kustomization.yaml` in this folder."
  value = templatefile("${path.module}/kustomization.yaml.tftpl", {
    coordinators = var.coordinators
    registry     = local.registry
    blobs        = google_storage_bucket.this["blobs"].name
    backups      = google_storage_bucket.this["backups"].name
  })
}

output "coordinator" {
  description = "For `stead login --coordinator`, from the farm's network and those that are connected to it."
  value       = "https://${google_compute_address.coordinators.address}:7000"
}

output "network" {
  description = "To connect yours to."
  value       = google_compute_network.this.self_link
}
