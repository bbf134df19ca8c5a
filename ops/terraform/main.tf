# Creates a farm on GKE in a dedicated project; see ../docs/gke.md. Works with Terraform and OpenTofu.
#
# One farm a project, which is why names are fixed: Workload Identity takes the account `steading` of the
# namespace `steading` for the same one in all clusters of a project.

terraform {
  required_version = ">= 1.9"
  required_providers {
    google = {
      source  = "hashicorp/google"
      version = "~> 7.33"
    }
  }
}

provider "google" {
  project        = var.project
  region         = var.region
  default_labels = { app = "steading" }
}

resource "google_project_service" "needed" {
  for_each = toset([
    "artifactregistry", "binaryauthorization", "cloudresourcemanager", "compute", "container", "iam", "logging",
    "monitoring", "storage",
  ])
  service            = "${each.key}.googleapis.com"
  disable_on_destroy = false
}

data "google_project" "this" {}
