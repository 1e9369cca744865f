/**
 * Parses a request, once, into the query or the change that it asks for. `subjectOf` derives what `authorize` sees from that
 * same value, and the operation gets nothing else of the request, so the two cannot differ.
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

/** What is written of a server: of one dead letter, or of all. */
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

/** What is written of jobs: of one, or of all that are in a state. */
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

// A property that was ignored could be the one that narrows a deletion.
const decodeOfServer = Schema.decodeUnknownResult(OfServer, { onExcessProperty: "error" })
const decodeOfJobs = Schema.decodeUnknownResult(OfJobs, { onExcessProperty: "error" })

const bad = (message: string) => new Refused({ status: 400, message })

const tuidOf = (text: string): Effect.Effect<Tuple.Tuple, Refused> =>
  Effect.flatMap(elementOf("tuid", text), (tuid) => {
    const problem = validateTuid(tuid)
    return problem === undefined ? Effect.succeed(tuid as Tuple.Tuple) : Effect.fail(bad(`"tuid" is none: ${problem}`))
  })

/** The round trip gives all spellings of one stored element, such as `0.5` and `double(0.5)`, the same value. */
const elementOf = (name: string, text: string): Effect.Effect<Tuple.Element, Refused> =>
  parseElement(text).pipe(
    Result.flatMap((element) => Result.mapError(Tuple.packResult([element]), ({ message }) => message)),
    Result.mapBoth({
      onSuccess: (packed) => Tuple.unpack(packed)[0] as Tuple.Element,
      onFailure: (problem) => bad(`"${name}" is none: ${problem}`)
    }),
    Effect.fromResult
  )

/** A list of servers: those of one definition, or all. */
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

/** The jobs of the type `of`, or the list of all types. */
export interface JobsQuery {
  readonly operation: "jobs"
  readonly of: Tuple.Element | undefined
  readonly state: string | undefined
  readonly cursor: string | undefined
}

export type Query = { readonly operation: "overview" | "schedules" } | ServersQuery | ServerQuery | JobsQuery

/** The query of a route. Parameters that the route does not use are ignored, and so are repetitions. */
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
        return yield* bad("Which server? Give its \"definition\" and \"tuid\".")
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

/** The change that a body asks for. */
export const changeOf = Effect.fnUntraced(function*(body: unknown): Effect.fn.Return<MendServer | MendJobs, Refused> {
  const ofServer = Result.getOrUndefined(decodeOfServer(body))
  if (ofServer !== undefined) return { ...ofServer, at: yield* tuidOf(ofServer.tuid) }
  const ofJobs = Result.getOrUndefined(decodeOfJobs(body))
  if (ofJobs === undefined) return yield* bad("The body asks for nothing that there is.")
  const one = "id" in ofJobs && ofJobs.id !== undefined ? yield* elementOf("id", ofJobs.id) : undefined
  return { ...ofJobs, of: yield* elementOf("type", ofJobs.type), one }
})

/** The subject of the page itself, and the base of all others. */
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

/** What `authorize` sees of a query or a change. */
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
