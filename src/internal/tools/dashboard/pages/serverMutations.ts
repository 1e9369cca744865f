/** The mutations of a server, its messages and its dead letters. */
import * as Effect from "effect/Effect"
import { flow } from "effect/Function"
import * as Schema from "effect/Schema"
import * as Admin from "../../../../Admin.ts"
import { type Tenant, transact } from "../../../../Tenant.ts"
import type { Tuple } from "../../../../Tuple.ts"
import { formatAddress } from "../../admin/tupleSyntax.ts"
import { type Endpoint, mutation, parseAddress, type Target } from "../api/endpoint.ts"
import type { DashboardFailure } from "../api/errors.ts"
import { pluralize } from "../api/rows.ts"

const SERVER = { definition: Schema.String, tuid: Schema.String }
const ONE = { ...SERVER, id: Schema.String }
const ALL = { ...SERVER, all: Schema.Literal(true) }

/** Parses the address in a body. `confirm` receives the formatted address and the result of `run`. */
const onServer = <A>(
  body: { readonly definition: string; readonly tuid: string },
  target: Target,
  run: (definition: string, tuid: Tuple) => Effect.Effect<A, DashboardFailure, Tenant>,
  confirm: (name: string, result: A) => string
) =>
  Effect.map(parseAddress(body), ({ definition, tuid }) => ({
    target: { ...target, definition, tuid },
    run: () => Effect.map(run(definition, tuid), (result) => confirm(formatAddress(definition, tuid), result))
  }))

const deadLetterMutations = (
  action: "requeue" | "remove",
  confirmation: string,
  runAll: (definition: string, tuid: Tuple) => Effect.Effect<number, DashboardFailure, Tenant>
) => [
  mutation(action, ONE, (body) =>
    onServer(
      body,
      { deadLetter: body.id },
      (definition, tuid) => transact(Admin.deadLetters[action](definition, tuid, body.id)),
      (name) => `${confirmation} a dead letter of ${name}.`
    )),
  mutation(
    action,
    ALL,
    (body) =>
      onServer(body, {}, runAll, (name, count) => `${confirmation} ${pluralize(count, "dead letter")} of ${name}.`)
  )
]

export const endpoints: ReadonlyArray<Endpoint> = [
  ...deadLetterMutations("requeue", "Requeued", Admin.deadLetters.requeueAll),
  ...deadLetterMutations("remove", "Removed", flow(Admin.deadLetters.removeAll, transact)),
  mutation("unlock", SERVER, (body) =>
    onServer(
      body,
      {},
      flow(Admin.servers.unlock, transact),
      (name, wasLocked) => wasLocked ? `Unlocked ${name}.` : `${name} was no longer locked.`
    )),
  mutation("kill", SERVER, (body) => onServer(body, {}, Admin.servers.kill, (name) => `Killed ${name}.`)),
  mutation("cast", { ...SERVER, tag: Schema.String, payload: Schema.optionalKey(Schema.Unknown) }, (body) =>
    onServer(
      body,
      { tag: body.tag },
      (definition, tuid) => transact(Admin.servers.cast(definition, tuid, body.tag, body.payload)),
      (name) => `Cast ${body.tag} to ${name}.`
    ))
]
