/** The dashboard's mutations. Each returns a confirmation message for the user. */
import * as Effect from "effect/Effect"
import * as Admin from "../../../Admin.ts"
import { type Tenant, transact } from "../../../Tenant.ts"
import { formatAddress } from "../admin/tupleSyntax.ts"
import type { DashboardFailure } from "./errors.ts"
import type { JobMutation, ServerMutation } from "./requests.ts"

type MutationResult = Effect.Effect<string, DashboardFailure, Tenant>

const pluralize = (count: number, noun: string) => `${count} ${noun}${count === 1 ? "" : "s"}`

const mutateServer = (mutation: ServerMutation): MutationResult => {
  const { parsedTuid, definition } = mutation
  const name = formatAddress(definition, parsedTuid)
  switch (mutation.operation) {
    case "requeue":
      return "all" in mutation
        ? Effect.map(
          Admin.deadLetters.requeueAll(definition, parsedTuid),
          (count) => `Requeued ${pluralize(count, "dead letter")} of ${name}.`
        )
        : Effect.as(
          transact(Admin.deadLetters.requeue(definition, parsedTuid, mutation.id)),
          `Requeued a dead letter of ${name}.`
        )
    case "remove":
      return "all" in mutation
        ? Effect.map(
          transact(Admin.deadLetters.removeAll(definition, parsedTuid)),
          (count) => `Removed ${pluralize(count, "dead letter")} of ${name}.`
        )
        : Effect.as(
          transact(Admin.deadLetters.remove(definition, parsedTuid, mutation.id)),
          `Removed a dead letter of ${name}.`
        )
    case "unlock":
      return Effect.map(
        transact(Admin.servers.unlock(definition, parsedTuid)),
        (wasLocked) => wasLocked ? `Unlocked ${name}.` : `${name} was no longer locked.`
      )
    case "kill":
      return Effect.as(Admin.servers.kill(definition, parsedTuid), `Killed ${name}.`)
    case "cast":
      return Effect.as(
        transact(Admin.servers.cast(definition, parsedTuid, mutation.tag, mutation.payload)),
        `Cast ${mutation.tag} to ${name}.`
      )
  }
}

const mutateJobs = (mutation: JobMutation): MutationResult => {
  const { jobType, jobId } = mutation
  switch (mutation.operation) {
    case "requeue-job":
      return "state" in mutation
        ? Effect.map(
          Admin.jobs.requeueAll(jobType, { state: mutation.state }),
          (count) => `Requeued ${pluralize(count, "job")}.`
        )
        : Effect.as(transact(Admin.jobs.requeue(jobType, jobId!)), `Requeued the job ${mutation.id}.`)
    case "remove-job":
      return "state" in mutation
        ? Effect.map(
          Admin.jobs.removeAll(jobType, { state: mutation.state }),
          (count) => `Removed ${pluralize(count, "job")}.`
        )
        : Effect.as(transact(Admin.jobs.remove(jobType, jobId!)), `Removed the job ${mutation.id}.`)
    case "pause":
      return Effect.as(transact(Admin.jobs.pause(jobType)), `Paused ${mutation.type}.`)
    case "resume":
      return Effect.as(transact(Admin.jobs.resume(jobType)), `Resumed ${mutation.type}.`)
    case "pause-schedule":
      return Effect.as(transact(Admin.schedules.pause(jobType, mutation.name)), `Paused the schedule ${mutation.name}.`)
    case "resume-schedule":
      return Effect.as(
        transact(Admin.schedules.resume(jobType, mutation.name)),
        `Resumed the schedule ${mutation.name}.`
      )
    case "reset-schedule":
      return Effect.as(transact(Admin.schedules.reset(jobType, mutation.name)), `Reset the schedule ${mutation.name}.`)
    case "run-schedule":
      return Effect.as(
        transact(Admin.schedules.run(jobType, mutation.name)),
        `Requested a run of the schedule ${mutation.name}.`
      )
  }
}

/** Runs a mutation and returns its confirmation message. */
export const mutate = (mutation: ServerMutation | JobMutation): MutationResult =>
  "parsedTuid" in mutation ? mutateServer(mutation) : mutateJobs(mutation)
