/** Authorizes the objects that a query finds outside its target, such as the results of a search. */
import * as Effect from "effect/Effect"
import type * as Admin from "../../../../Admin.ts"
import { parseAddress, parseElementField, type RunContext } from "./endpoint.ts"

/** Returns whether the requester may open the page of a subject. A subject whose name cannot be parsed is denied. */
export const mayOpen = ({ mayRead }: RunContext, subject: Admin.Subject): Effect.Effect<boolean> =>
  Effect.gen(function*() {
    switch (subject._tag) {
      case "Server":
        return yield* mayRead(
          "servers.get",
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
        return yield* mayRead("jobs", { job: { type, id } })
      }
      case "Workflow":
        return yield* mayRead("workflows", { workflow: { name: subject.workflow, id: undefined } })
      case "Execution":
        return yield* mayRead("workflows", { workflow: { name: subject.workflow, id: subject.id } })
    }
  }).pipe(Effect.orElseSucceed(() => false))
