/** The dashboard's mutations. Each returns a confirmation message for the user. */
import * as Effect from "effect/Effect"
import * as Admin from "../../../Admin.ts"
import { type Tenant, transact } from "../../../Tenant.ts"
import { formatAddress } from "../admin/tupleSyntax.ts"
import type { Failure } from "./errors.ts"
import type { MendJobs, MendServer } from "./requests.ts"

type Mended = Effect.Effect<string, Failure, Tenant>

const counted = (count: number, what: string) => `${count} ${what}${count === 1 ? "" : "s"}`

const mendServer = (mend: MendServer): Mended => {
  const { at, definition } = mend
  const name = formatAddress(definition, at)
  switch (mend.operation) {
    case "requeue":
      return "all" in mend
        ? Effect.map(
          Admin.deadLetters.requeueAll(definition, at),
          (count) => `Requeued ${counted(count, "dead letter")} of ${name}.`
        )
        : Effect.as(transact(Admin.deadLetters.requeue(definition, at, mend.id)), `Requeued a dead letter of ${name}.`)
    case "remove":
      return "all" in mend
        ? Effect.map(
          transact(Admin.deadLetters.removeAll(definition, at)),
          (count) => `Removed ${counted(count, "dead letter")} of ${name}.`
        )
        : Effect.as(transact(Admin.deadLetters.remove(definition, at, mend.id)), `Removed a dead letter of ${name}.`)
    case "unlock":
      return Effect.map(
        transact(Admin.servers.unlock(definition, at)),
        (wasHeld) => wasHeld ? `Unlocked ${name}.` : `${name} was no longer locked.`
      )
    case "kill":
      return Effect.as(Admin.servers.kill(definition, at), `Killed ${name}.`)
    case "cast":
      return Effect.as(transact(Admin.servers.cast(definition, at, mend.tag, mend.payload)), `Cast ${mend.tag} to ${name}.`)
  }
}

const mendJobs = (mend: MendJobs): Mended => {
  const { of, one } = mend
  switch (mend.operation) {
    case "requeue-job":
      return "state" in mend
        ? Effect.map(Admin.jobs.requeueAll(of, { state: mend.state }), (count) => `Requeued ${counted(count, "job")}.`)
        : Effect.as(transact(Admin.jobs.requeue(of, one!)), `Requeued the job ${mend.id}.`)
    case "remove-job":
      return "state" in mend
        ? Effect.map(Admin.jobs.removeAll(of, { state: mend.state }), (count) => `Removed ${counted(count, "job")}.`)
        : Effect.as(transact(Admin.jobs.remove(of, one!)), `Removed the job ${mend.id}.`)
    case "pause":
      return Effect.as(transact(Admin.jobs.pause(of)), `Paused ${mend.type}.`)
    case "resume":
      return Effect.as(transact(Admin.jobs.resume(of)), `Resumed ${mend.type}.`)
    case "pause-schedule":
      return Effect.as(transact(Admin.schedules.pause(of, mend.name)), `Paused the schedule ${mend.name}.`)
    case "resume-schedule":
      return Effect.as(transact(Admin.schedules.resume(of, mend.name)), `Resumed the schedule ${mend.name}.`)
    case "reset-schedule":
      return Effect.as(transact(Admin.schedules.reset(of, mend.name)), `Reset the schedule ${mend.name}.`)
    case "run-schedule":
      return Effect.as(transact(Admin.schedules.run(of, mend.name)), `Requested a run of the schedule ${mend.name}.`)
  }
}

/** Runs a mutation and returns its confirmation message. */
export const mend = (wanted: MendServer | MendJobs): Mended => "at" in wanted ? mendServer(wanted) : mendJobs(wanted)
