/**
 * Authorizes the objects (*subjects*) that a dashboard query finds although its request did not name them, such as the
 * results of a search. For each, it asks the application's `authorize` about the query that would open that object. A
 * policy that denies `servers.get` for a server thus also hides it from lists and searches.
 */
import * as Effect from "effect/Effect"
import { ownerOf } from "../../admin/jobs/jobTypes.ts"
import { mayReadEach, type NamedJob, type ServerPart } from "../../admin/operation/operation.ts"
import type { Subject } from "../../admin/problems/problem.ts"
import { parseAddress, parseElementField, type RunContext } from "./endpoint.ts"

/** Returns whether the requester may open the page of a subject. A subject whose name cannot be parsed is denied. */
export const mayOpen = (context: RunContext, subject: Subject | NamedJob | ServerPart): Effect.Effect<boolean> =>
  Effect.gen(function*() {
    const { mayRead } = context
    switch (subject._tag) {
      case "Store":
        return yield* mayRead("processes.list", {})
      case "Server":
        return yield* mayRead(
          "servers.get",
          yield* parseAddress({ definition: subject.definition, tuid: subject.tuid.text })
        )
      case "ServerPart":
        return yield* mayRead(
          subject.operation,
          yield* parseAddress({ definition: subject.definition, tuid: subject.tuid.text })
        )
      case "Definition":
        return yield* mayRead("servers.list", { definition: subject.definition })
      case "Index":
        return yield* mayRead("indexes.list", {
          definition: subject.definition,
          index: { name: subject.name, version: subject.version }
        })
      case "Projection":
        return yield* mayRead("projections.get", { definition: subject.definition, projection: subject.name })
      case "JobType":
      case "Job": {
        const type = yield* parseElementField("type", subject.type.text)
        const id = subject._tag === "Job" ? yield* parseElementField("id", subject.id.text) : undefined
        const owner = ownerOf(type, id)
        const operation = id === undefined ? "jobs.list" : "jobs.get"
        if (!(yield* mayRead(operation, { job: { type, id } }))) return false
        return owner === undefined || (yield* mayOpen(context, owner))
      }
      case "NamedJob": {
        if (!(yield* mayOpen(context, { ...subject, _tag: "Job" }))) return false
        const type = yield* parseElementField("type", subject.type.text)
        const servers = yield* context.jobServers(type, yield* parseElementField("id", subject.id.text))
        return yield* mayReadEach((server) => mayOpen(context, server), servers)
      }
      case "Schedule": {
        const type = yield* parseElementField("type", subject.type.text)
        return yield* mayRead("schedules.list", { job: { type, id: undefined }, schedule: subject.name })
      }
      case "Workflow":
        return yield* mayRead("workflows.list", { workflow: { name: subject.workflow, id: undefined } })
      case "Execution":
        return yield* mayRead("workflows.get", { workflow: { name: subject.workflow, id: subject.id } })
    }
  }).pipe(Effect.orElseSucceed(() => false))
