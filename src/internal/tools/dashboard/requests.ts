/**
 * Parses a request into a query or a mutation, exactly once. `toSubject` derives the input of `authorize` from the
 * parsed value, and the operation receives only that value. The authorized operation and the executed operation
 * therefore cannot differ.
 */
import * as Effect from "effect/Effect"
import type { HttpServerRequest } from "effect/http/HttpServerRequest"
import * as Result from "effect/Result"
import * as Schema from "effect/Schema"
import * as Tuple from "../../../Tuple.ts"
import { STATES } from "../../jobs/definition/layout.ts"
import { validateTuid } from "../../server/storage/layout.ts"
import { parseElement } from "../admin/tupleSyntax.ts"
import type { Look, ServerList } from "./apiTypes.ts"
import { Refused, type Subject } from "./authorization.ts"

/** The body of a mutation of a server or its dead letters. */
const OfServer = Schema.Union([
  Schema.Struct({
    operation: Schema.Literals(["requeue", "remove"]),
    definition: Schema.String,
    tuid: Schema.String,
    id: Schema.String
  }),
  Schema.Struct({
    operation: Schema.Literals(["requeue", "remove"]),
    definition: Schema.String,
    tuid: Schema.String,
    all: Schema.Literal(true)
  }),
  Schema.Struct({ operation: Schema.Literals(["unlock", "kill"]), definition: Schema.String, tuid: Schema.String }),
  Schema.Struct({
    operation: Schema.Literal("cast"),
    definition: Schema.String,
    tuid: Schema.String,
    tag: Schema.String,
    payload: Schema.optionalKey(Schema.Unknown)
  })
])

/** The body of a mutation of jobs, a job type or a schedule. */
const OfJobs = Schema.Union([
  Schema.Struct({ operation: Schema.Literals(["requeue-job", "remove-job"]), type: Schema.String, id: Schema.String }),
  Schema.Struct({
    operation: Schema.Literals(["requeue-job", "remove-job"]),
    type: Schema.String,
    state: Schema.Literals(STATES)
  }),
  Schema.Struct({ operation: Schema.Literals(["pause", "resume"]), type: Schema.String }),
  Schema.Struct({
    operation: Schema.Literals(["pause-schedule", "resume-schedule", "reset-schedule", "run-schedule"]),
    type: Schema.String,
    name: Schema.String
  })
])

export type MendServer = typeof OfServer.Type & { readonly at: Tuple.Tuple }
export type MendJobs = typeof OfJobs.Type & { readonly of: Tuple.Element; readonly one: Tuple.Element | undefined }

// Unknown properties are rejected, because an ignored property might have been meant to narrow a deletion.
const decodeOfServer = Schema.decodeUnknownResult(OfServer, { onExcessProperty: "error" })
const decodeOfJobs = Schema.decodeUnknownResult(OfJobs, { onExcessProperty: "error" })

const bad = (message: string) => new Refused({ status: 400, message })

const tuidOf = (text: string): Effect.Effect<Tuple.Tuple, Refused> =>
  Effect.flatMap(elementOf("tuid", text), (tuid) => {
    const problem = validateTuid(tuid)
    return problem === undefined ? Effect.succeed(tuid as Tuple.Tuple) : Effect.fail(bad(`"tuid" is invalid: ${problem}`))
  })

/**
 * Parses a tuple element. Packing and unpacking it normalizes equivalent spellings, such as `0.5` and `double(0.5)`.
 */
const elementOf = (name: string, text: string): Effect.Effect<Tuple.Element, Refused> =>
  parseElement(text).pipe(
    Result.flatMap((element) => Result.mapError(Tuple.packResult([element]), ({ message }) => message)),
    Result.mapBoth({
      onSuccess: (packed) => Tuple.unpack(packed)[0] as Tuple.Element,
      onFailure: (problem) => bad(`"${name}" is invalid: ${problem}`)
    }),
    Effect.fromResult
  )

/** Lists the servers of one definition, or all servers. */
export interface ServersQuery {
  readonly operation: "servers"
  readonly definition: string | undefined
  readonly prefix: string | undefined
  readonly stuck: boolean
  readonly cursor: string | undefined
}

export interface ServerQuery {
  readonly operation: "server"
  readonly definition: string
  readonly at: Tuple.Tuple
  readonly cursors: Readonly<Record<ServerList, string | undefined>>
}

/** Lists the jobs of `jobType`, or all job types if it is `undefined`. */
export interface JobsQuery {
  readonly operation: "jobs"
  readonly of: Tuple.Element | undefined
  readonly state: string | undefined
  readonly cursor: string | undefined
}

export type Query = { readonly operation: "overview" | "schedules" } | ServersQuery | ServerQuery | JobsQuery

/** Parses the query parameters of a route. Unused and repeated parameters are ignored. */
export const queryOf = Effect.fnUntraced(function*(
  operation: Exclude<Look, "page">,
  { url }: HttpServerRequest
): Effect.fn.Return<Query, Refused> {
  const params = new URLSearchParams(url.includes("?") ? url.slice(url.indexOf("?")) : "")
  const text = (name: string) => params.get(name) || undefined
  const [definition, tuid, type, cursor] = ["definition", "tuid", "type", "cursor"].map(text)
  switch (operation) {
    case "servers":
      return { operation, definition, prefix: text("prefix"), stuck: text("stuck") === "1", cursor }
    case "server": {
      if (definition === undefined || tuid === undefined) {
        return yield* bad("The parameters \"definition\" and \"tuid\" are required.")
      }
      const cursors = { queue: text("queue"), dead: text("dead"), timers: text("timers") }
      return { operation, definition, at: yield* tuidOf(tuid), cursors }
    }
    case "jobs":
      return { operation, of: type && (yield* elementOf("type", type)), state: text("state"), cursor }
    default:
      return { operation }
  }
})

/** Parses the body of a mutation. */
export const changeOf = Effect.fnUntraced(function*(body: unknown): Effect.fn.Return<MendServer | MendJobs, Refused> {
  const ofServer = Result.getOrUndefined(decodeOfServer(body))
  if (ofServer !== undefined) return { ...ofServer, at: yield* tuidOf(ofServer.tuid) }
  const ofJobs = Result.getOrUndefined(decodeOfJobs(body))
  if (ofJobs === undefined) return yield* bad("The body is not a valid operation.")
  const one = "id" in ofJobs && ofJobs.id !== undefined ? yield* elementOf("id", ofJobs.id) : undefined
  return { ...ofJobs, of: yield* elementOf("type", ofJobs.type), one }
})

/** The subject of the HTML page. All other subjects extend it. */
export const PAGE: Subject = {
  operation: "page",
  isWrite: false,
  definition: undefined,
  tuid: undefined,
  tag: undefined,
  deadLetter: undefined,
  job: undefined,
  schedule: undefined
}

/** Returns the subject that `authorize` receives for a query or mutation. */
export const subjectOf = (asked: Query | MendServer | MendJobs): Subject => {
  const read = { ...PAGE, operation: asked.operation }
  const write = { ...read, isWrite: true }
  switch (asked.operation) {
    case "overview":
    case "schedules":
      return read
    case "servers":
      return { ...read, definition: asked.definition }
    case "server":
      return { ...read, definition: asked.definition, tuid: asked.at }
    case "jobs":
      return asked.of === undefined ? read : { ...read, job: { type: asked.of, id: undefined } }
    case "requeue":
    case "remove":
      return {
        ...write,
        definition: asked.definition,
        tuid: asked.at,
        deadLetter: "id" in asked ? asked.id : undefined
      }
    case "unlock":
    case "kill":
      return { ...write, definition: asked.definition, tuid: asked.at }
    case "cast":
      return { ...write, definition: asked.definition, tuid: asked.at, tag: asked.tag }
    default:
      return { ...write, job: { type: asked.of, id: asked.one }, schedule: "name" in asked ? asked.name : undefined }
  }
}
