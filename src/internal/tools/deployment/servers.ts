/**
 * The part of `Deployment.check` for servers. It finds, before a deploy, the stored states and messages that the new
 * code cannot decode, which would block their servers. It also finds indexes whose keys would change. The new code's
 * layer has been built without starting anything, and has registered its definitions in `check.dryRun`.
 *
 * Each transaction takes a page from the list of a definition's servers, and checks their states. It then searches the
 * keys of those servers, and the keys between them, for messages. It skips their histories and idempotency records,
 * which can be much larger, and reads the remaining ranges concurrently.
 */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import * as Tuple from "../../../Tuple.ts"
import { keyAfter } from "../../base/encoding/singleKey.ts"
import * as Ranges from "../../base/encoding/tuple/ranges.ts"
import { allReads } from "../../base/runtime/eager.ts"
import { ServerList } from "../../queue/readyIndex.ts"
import { DefinitionSpace, ServerSpace } from "../../queue/spaces.ts"
import { countFitting } from "../../server/api/queries.ts"
import { decodeIncoming } from "../../server/core/handlers/invoke.ts"
import type { Behaviour, Definition } from "../../server/definition/model/model.ts"
import { RegisteredBehaviours } from "../../server/definition/model/registries.ts"
import { computeAllKeys } from "../../server/features/indexes/keys.ts"
import * as Indexes from "../../server/features/indexes/storage.ts"
import { freezeDeep } from "../../server/state/freeze.ts"
import { Timers } from "../../server/storage/agenda/timerRows.ts"
import { formatTuid, LockedMessages, ServerKeys } from "../../server/storage/layout/layout.ts"
import { tuidMismatch } from "../../server/storage/layout/tuid.ts"
import * as Manifest from "../../server/storage/manifest/manifest.ts"
import { latestStateVersion } from "../../server/storage/rows/header.ts"
import { firstStateRows, isLikelySplit, readHeader, readState } from "../../server/storage/state/state.ts"
import * as Key from "../../store/table/key.ts"
import * as Table from "../../store/table/table.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"
import { type Check, type Checking, forEachName, missingCode } from "./check.ts"
import { describeIgnored, toIgnoredProblems } from "./ignoredFields.ts"
import { checkAtLeastOne, checkMessages, type InspectMessage } from "./messages.ts"
import type { Problem } from "./report.ts"

/** Number of rows that a page reads from each of its ranges. A longer range continues in transactions of its own. */
const ROWS_PER_RANGE = 16

/** `readAhead` reads `rows` at a time, until it has `maxBytes` or averages fewer than `minServers` servers per read. */
const READ_AHEAD = { rows: 256, minServers: 12, maxBytes: 1_000_000 }

const ServersByName = Table.space(Table.Library, ServerSpace.name, [Key.string("name")], "The servers of a definition")

const checkState = Effect.fnUntraced(
  function*(tx: Attempt, definition: Definition, keys: ServerKeys, catalog: Indexes.Catalog) {
    const problem = (kind: Problem["kind"], cause: string) => ({
      kind,
      name: definition.name,
      cause,
      example: keys.tuidText
    })
    const mismatch = tuidMismatch(definition, keys.tuid)
    if (mismatch !== undefined) return [problem("state", mismatch)]
    const header = yield* readHeader(keys)
    if (header === undefined) return []
    const { json, state } = yield* readState(definition, keys, header, "check")
    const earlier = definition.previousVersions[header.stateVersion - 1]
    const subject = earlier === undefined ? "the state" : `the state of version ${header.stateVersion}`
    const problems = toIgnoredProblems(
      { kind: "state", name: definition.name, example: keys.tuidText },
      describeIgnored(subject, earlier?.schema ?? definition.state, json)
    )
    if (definition.indexes.length === 0) return problems
    const indexed = header.indexes ?? []
    for (const [index, computed] of computeAllKeys(indexed, { definition, keys }, freezeDeep(state))) {
      if (Result.isFailure(computed)) {
        problems.push(problem("index", computed.failure))
        continue
      }
      // If the index is not active or has not indexed this server yet, its entries will be computed anyway.
      if (!indexed.includes(index.id) || !Indexes.isActive(catalog, index.id)) continue
      if (yield* new Indexes.ServerEntries(tx, keys, index.id).hasExactly(computed.success)) continue
      const cause =
        `the function of the index "${index.name}" returns other keys than version ${index.version} has stored`
      problems.push(problem("index", cause))
    }
    return problems
  },
  (effect, _tx, { name }, keys) =>
    Effect.catch(
      effect,
      ({ message }) => Effect.succeed<Array<Problem>>([{ kind: "state", name, cause: message, example: keys.tuidText }])
    )
)

const checkStates = Effect.fnUntraced(
  function*(tx: Attempt, definition: Definition, servers: ReadonlyArray<ServerKeys>) {
    const [catalog] = yield* allReads([
      Indexes.readCatalog(tx, definition.name, "snapshot"),
      tx.prefetch(() => isLikelySplit(tx, definition) ? servers.map(firstStateRows) : [])
    ])
    const problems = yield* allReads(servers.map((keys) => checkState(tx, definition, keys, catalog)))
    return problems.flat()
  }
)

const decodeMessage = (behaviour: Behaviour): InspectMessage => ({ envelope, kind, tuid }) => {
  const { definition } = behaviour
  const decoded = decodeIncoming({ behaviour, definition }, envelope, 1, "")
  const cause = Result.isFailure(decoded) ? decoded.failure.problem : tuidMismatch(definition, tuid)
  const object = { kind, name: definition.name, example: formatTuid(tuid) }
  if (cause !== undefined) return [{ ...object, cause }]
  const { payload, tag } = envelope
  const subject = `the payload of ${kind === "timer" ? "the timer " : ""}"${tag}"`
  return toIgnoredProblems(object, describeIgnored(subject, definition.messages.get(tag)!.payload, payload))
}

/** Puts the rows of small servers in the attempt's cache. One read for many of them costs less than several for each. */
const readAhead = Effect.fnUntraced(function*(tx: Attempt, servers: ReadonlyArray<ServerKeys>) {
  if (servers.length < READ_AHEAD.minServers) return
  const end = Ranges.endOf(servers.at(-1)!.prefix)
  const limit = tx.pageSize(READ_AHEAD.rows)
  let begin = servers[0]!.prefix
  let bytes = 0
  for (let step = 1; bytes < READ_AHEAD.maxBytes; step++) {
    const rows = yield* tx.getRange(begin, end, { limit, snapshot: true })
    if (rows.length < limit) return
    begin = keyAfter(rows.at(-1)!.key)
    for (const { key, value } of rows) bytes += key.length + value.length
    const expectedProgress = servers[step * READ_AHEAD.minServers]?.prefix ?? end
    if (Tuple.compareBytes(begin, expectedProgress) < 0) return
  }
})

/** How the servers of a definition are checked. */
interface Inspector {
  /** Returns how many of the first servers fit in one page. */
  readonly countFitting: (tx: Attempt, servers: ReadonlyArray<ServerKeys>) => Effect.Effect<number>
  readonly checkStates: (tx: Attempt, servers: ReadonlyArray<ServerKeys>) => ReturnType<typeof checkStates>
  /** Returns the ranges of a listed server that are not searched for messages, in key order. */
  readonly skippedRanges: (keys: ServerKeys) => ReadonlyArray<Tuple.KeyRange>
  readonly message: InspectMessage
}

const makeInspector = ({ dryRun }: Check, name: string): Inspector => {
  const registered = RegisteredBehaviours.get(dryRun, name)
  // Whether the new code has a component that handles this definition's queued messages and timers.
  const isConsumed = registered.some(({ consumes }) => consumes)
  const reportIfNoConsumer = ({ tuid }: { readonly tuid: Tuple.Tuple }) =>
    isConsumed ? [] : [missingCode(name, "host or started server of this definition", formatTuid(tuid))]
  const behaviour = registered[0]?.behaviour
  if (behaviour === undefined) {
    return {
      countFitting: (_, servers) => Effect.succeed(servers.length),
      checkStates: (_, servers) => Effect.succeed(servers.flatMap(reportIfNoConsumer)),
      skippedRanges: (keys) => [Ranges.subtree(keys.prefix)],
      message: reportIfNoConsumer
    }
  }
  // The new code replaces the states of these servers without reading them, so they need not decode.
  const resetServers = new Set(registered.map(({ resets }) => resets))
  return {
    countFitting: (tx, servers) => countFitting(tx, behaviour.definition, servers),
    checkStates: (tx, servers) =>
      Effect.map(
        checkStates(tx, behaviour.definition, servers.filter((keys) => !resetServers.has(keys.prefixString))),
        (problems) => [...problems, ...servers.flatMap(reportIfNoConsumer)]
      ),
    skippedRanges: (keys) => [
      { begin: keys.header, end: keys.items },
      { begin: Ranges.endOf(LockedMessages.prefixOf(keys)), end: Timers.prefixOf(keys) }
    ],
    message: isConsumed ? decodeMessage(behaviour) : reportIfNoConsumer
  }
}

/** The cursor in the list of servers, and the key from which messages have not been read. */
interface Position {
  readonly cursor: string
  readonly begin: Uint8Array
}

const checkDefinition = (check: Check, name: string): Checking => {
  const inspector = makeInspector(check, name)
  const scanRemainingMessages = (begin: Uint8Array, end: Uint8Array) =>
    check.scan<Uint8Array>(
      "messages",
      (read, next) => read((tx, limit) => checkAtLeastOne(tx, { begin: next ?? begin, end }, limit, inspector.message))
    )
  const checkPage = Effect.fnUntraced(function*(tx: Attempt, limit: number, position: Position | undefined) {
    const list = ServerList.in(tx.prefix, [name])
    const page = yield* list.page(tx, { cursor: position?.cursor, limit })
    const rows = page.items.filter(Table.isIntact)
    const listed = rows.map(({ key }) => new ServerKeys(tx.prefix, key[0], { name, hosted: false }))
    yield* readAhead(tx, listed)
    const servers = listed.slice(0, yield* inspector.countFitting(tx, listed))
    const cursor = servers.length < listed.length ? list.cursorAfter(rows[servers.length - 1]!) : page.cursor

    // Messages are searched in the gaps between the skipped ranges, which also finds those of servers that are not
    // listed.
    const all = Ranges.descendants(ServersByName.prefix(tx.prefix, [name]))
    const ranges: Array<Tuple.KeyRange> = []
    let begin = position?.begin ?? all.begin
    for (const skipped of servers.flatMap(inspector.skippedRanges)) {
      ranges.push({ begin, end: skipped.begin })
      begin = skipped.end
    }
    if (cursor === undefined) ranges.push({ begin, end: all.end })

    const problems = yield* inspector.checkStates(tx, servers)
    const parts = yield* allReads(ranges.map((range) => checkMessages(tx, range, ROWS_PER_RANGE, inspector.message)))
    return {
      counts: { states: servers.length, messages: parts.reduce((sum, { counts }) => sum + counts.messages!, 0) },
      problems: [...problems, ...parts.flatMap((part) => part.problems)],
      next: cursor === undefined ? undefined : { cursor, begin },
      rest: parts.flatMap(({ next }, index) =>
        next === undefined ? [] : [scanRemainingMessages(next, ranges[index]!.end)]
      )
    }
  })
  return check.scan<Position>("states", (read, position) => read((tx, limit) => checkPage(tx, limit, position)))
}

/** Finds the new indexes that conflict with the _catalog_, the stored list of indexes. A host would refuse to start. */
const checkCatalog = (check: Check, name: string): Checking => {
  const indexes = RegisteredBehaviours.get(check.dryRun, name)[0]?.behaviour.definition.indexes ?? []
  if (indexes.length === 0) return Effect.void
  return check.scanRows(
    (tx) => Indexes.Catalogs.in(tx.prefix, [name]),
    (_, catalog) =>
      indexes.flatMap((index): Array<Problem> => {
        const isRegistered = catalog.some(({ id }) => id === index.id)
        const cause = isRegistered ? undefined : Indexes.registrationProblem(catalog, index)
        return cause === undefined ? [] : [{ kind: "index", name, cause, example: index.name }]
      })
  )
}

/**
 * Warns if the new code raises the schema version of the state or the events, because it then cannot be rolled back.
 * The stored states cannot show the running version: they are migrated only when they are next written. It is therefore
 * taken from the manifest, the stored description of the definition. For a state, a version that a host has recorded
 * there (`published`) takes precedence.
 */
const checkVersions = (check: Check, name: string): Checking => {
  const definition = RegisteredBehaviours.get(check.dryRun, name)[0]?.behaviour.definition
  if (definition === undefined) return Effect.void
  const compare = (part: "state" | "event", running: number | undefined, version: number): ReadonlyArray<Problem> => {
    if (!running || running >= version) return []
    const cause =
      `the ${part} schema goes from version ${running} to ${version}. The old code cannot read what the new ` +
      "code stores, so this release cannot be rolled back"
    return [{ kind: `${part}Version`, name, cause, example: `version ${version}` }]
  }
  const inspect = (bytes: Uint8Array | undefined) => {
    const manifest = Manifest.decode(bytes)
    return [
      ...compare("state", manifest?.published.at(-1) ?? manifest?.states.length, latestStateVersion(definition)),
      ...compare("event", manifest?.events.length, (definition.events?.previousVersions.length ?? 0) + 1)
    ]
  }
  return check.scan(undefined, (read) =>
    Effect.map(
      read((tx) => tx.get(Manifest.manifestKey(tx.prefix, name), "snapshot")),
      (bytes) => ({ counts: {}, problems: inspect(bytes), next: undefined })
    ))
}

export const checkServers = (check: Check): Checking =>
  Effect.andThen(
    forEachName(DefinitionSpace, (name) => Effect.andThen(checkCatalog(check, name), checkVersions(check, name))),
    forEachName(ServersByName, (name) => checkDefinition(check, name))
  )
