variable "project" {
  description = "The id of a project with billing, which holds no other farm."
  type        = string
}

variable "region" {
  description = "Where the machines are."
  type        = string
  default     = "us-central1"
}

variable "zones" {
  description = "Three zones of the region that have N2 machines; null leaves the choice to GKE."
  type        = set(string)
  default     = null
  validation {
    condition     = var.zones == null ? true : length(var.zones) == 3
    error_message = "Name three zones: coordinators are spread over them, so that the farm outlives the loss of any."
  }
}

variable "coordinators" {
  description = "How many there are. Before you make them fewer, say `stead cluster remove`."
  type        = number
  default     = 3
  validation {
    condition     = contains([3, 5], var.coordinators)
    error_message = "Three outlive the loss of one, five that of two."
  }
}

variable "machines" {
  description = "The least and the most machines of the pools that grow, in all zones together."
  type = object({
    agents  = optional(object({ least = number, most = number }), { least = 3, most = 50 })
    reports = optional(object({ least = number, most = number }), { least = 2, most = 10 })
  })
  default = {}
  validation {
    condition     = alltrue([for pool in var.machines : 0 <= pool.least && pool.least <= pool.most])
    error_message = "Of each pool `least` is from 0 to `most`."
  }
  validation {
    condition     = var.machines.reports.least >= 1
    error_message = "`reports` needs a machine: the other pools have taints, and GKE's own pods, as DNS, run there."
  }
  validation {
    condition     = var.machines.agents.most + var.machines.reports.most <= 1000
    error_message = "The network has addresses for 1,000 machines besides those of coordinators and of upgrades."
  }
}

variable "ranges" {
  description = "Addresses of machines (a /22) and pods (a /15). Choose others where a network that is to reach the farm has these."
  type        = object({ nodes = string, pods = string })
  default     = { nodes = "10.64.0.0/22", pods = "10.66.0.0/15" }
}

variable "bucket_locations" {
  description = "Where the buckets are: that of blobs in two regions, of which one is the farm's; that of backups in another region than the farm."
  type        = object({ blobs = string, backups = string })
  default     = { blobs = "NAM4", backups = "US-EAST1" }
  validation {
    condition     = lower(var.bucket_locations.backups) != lower(var.region)
    error_message = "Backups in the farm's own region are lost with it: name another one."
  }
}

variable "bucket_keys" {
  description = "Keys of Cloud KMS (projects/…/cryptoKeys/NAME), each in its bucket's location. A bucket without one has a key of Google's."
  type        = object({ blobs = optional(string), backups = optional(string) })
  default     = {}
}

variable "deletion_protection" {
  description = "Whether `destroy` refuses to delete the cluster. Buckets that hold something it never deletes."
  type        = bool
  default     = true
}
