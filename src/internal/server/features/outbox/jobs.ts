/**
 * Makes a job type for each durable action of a definition, so that actions get the leases and retries of jobs. With
 * one type per action's tag, a version of the application that does not declare a tag leaves its jobs to a version that
 * does.
 *
 * A server's durable actions run one at a time. They wait in its _outbox_, and only the first is a job. When that job
 * ends, `advanceOutbox` turns the next action into a job.
 */
import { memoize } from "effect/Function"
import * as Result from "effect/Result"
import * as Schema from "effect/Schema"
import * as Struct from "effect/Struct"
import { type Codec, getCodec } from "../../../base/encoding/codec.ts"
import { getMask } from "../../../base/redaction/deriveMask.ts"
import { ANY, tuple } from "../../../base/redaction/mask.ts"
import * as Jobs from "../../../jobs/definition/model.ts"
import type { Action, Definition } from "../../definition/model/model.ts"
import { formatTuid } from "../../storage/layout/layout.ts"
import { decodeTuid } from "../../storage/layout/tuid.ts"
import {
  actionJobType,
  advanceOutbox,
  DAMAGED_TAG,
  decodeActionTuid,
  encodeActionData,
  readsOfAdvance
} from "./storage.ts"

/** Retention of finished actions, so that operators can inspect them. */
const FINISHED_RETENTION = "1 hour"

/** Dead actions must not be lost, so they stay until an operator requeues or removes them. */
const RETENTION = { finished: FINISHED_RETENTION, dead: "Infinity" } as const

/** The data of a durable action's job. */
export interface DurableActionData {
  readonly tuid: ReadonlyArray<any>
  readonly payload: unknown
  /** The tuid that the handler receives. Decoding adds it. */
  readonly decodedTuid?: unknown
}

const NO_TUID = { field: "", problem: "the stored action does not identify its server" }

const NO_SUCCESS = { field: "", problem: "its continuation needs a value, but this version declares no success" }

/**
 * The data is `[tuid, payload]`. It is followed by `true` if the handler's value is needed for the continuation, the
 * `onEnd` cast that tells the server of the action's end. A version of the application that cannot supply the value
 * then fails to decode the data, and so leaves the action to one that can.
 */
const dataCodec = (definition: Definition, { durable, payload }: Action): Codec => {
  const codec = payload && getCodec(payload)
  const needsValueFlag = durable!.success !== undefined && durable!.onEnd !== undefined ? [true] : []
  return {
    encode: (value) => {
      const { payload, tuid } = value as DurableActionData
      const encoded = codec === undefined ? Result.succeed(null) : codec.encode(payload)
      return Result.map(encoded, (encodedPayload) => [...encodeActionData(tuid, encodedPayload), ...needsValueFlag])
    },
    decode: (data) => {
      const tuid = decodeActionTuid(data)
      if (tuid === undefined) return Result.fail(NO_TUID)
      const [, payload, needsValue] = data as ReadonlyArray<unknown>
      if (needsValue === true && durable!.success === undefined) return Result.fail(NO_SUCCESS)
      const decoded = codec === undefined ? Result.succeed(undefined) : codec.decode(payload)
      const decodedTuid = Result.mapError(decodeTuid(definition, tuid), (problem) => ({ field: "", problem }))
      return Result.all({ tuid: Result.succeed(tuid), payload: decoded, decodedTuid })
    }
  }
}

/** The worker wraps a handler's value in an array, because a job handler that returns `undefined` returns no value. */
const resultCodec = ({ decode, encode }: Codec): Codec => ({
  decode,
  encode: (wrapped) => encode((wrapped as readonly [unknown])[0])
})

const makeActionJobModel = (definition: Definition, action: Action): Jobs.JobTypeModel => ({
  ...Jobs.make(actionJobType(definition.name, action.tag), {
    ...Struct.omit(action.durable!, ["success", "onEnd"]),
    data: Schema.Unknown,
    maxLostRuns: Infinity,
    retention: RETENTION
  }),
  codec: dataCodec(definition, action),
  resultCodec: action.durable!.success && resultCodec(getCodec(action.durable!.success)),
  // Of the three parts of the data, only the payload can have secrets that tools must hide.
  mask: () => tuple(ANY, getMask(action.payload), ANY),
  payload: { schema: action.payload, index: 1 },
  onEnded: advanceOutbox(definition.name, action.tag),
  // Lets the worker prefetch what `onEnded` reads.
  readsOfEnd: (tx, { tuid }: DurableActionData) => readsOfAdvance(tx, definition.name, tuid),
  describeOrigin: ({ data }) => ({
    server: definition.name,
    tuid: formatTuid((data as DurableActionData).tuid),
    action: action.tag
  })
})

/** Returns the job type of each durable action of a definition, by tag. */
export const getActionJobModels = memoize((definition: Definition): ReadonlyMap<string, Jobs.JobTypeModel> => {
  const durable = [...definition.actions.values()].filter((action) => action.durable !== undefined)
  return new Map(durable.map((action) => [action.tag, makeActionJobModel(definition, action)]))
})

/** Returns the job type of a tag. If this version does not declare the tag, the type's codec always fails. */
export const getActionJobModel = (definition: Definition, tag: string): Jobs.JobTypeModel => {
  const declared = getActionJobModels(definition).get(tag)
  if (declared !== undefined) return declared
  const problem = tag === DAMAGED_TAG
    ? "the outbox row cannot be decoded"
    : `this version of ${definition.name} has no durable action "${tag}"`
  return {
    ...Jobs.genericModel(actionJobType(definition.name, tag)),
    codec: { encode: () => Result.fail({ field: "", problem }), decode: () => Result.fail({ field: "", problem }) },
    deadRetentionMillis: Infinity,
    onEnded: advanceOutbox(definition.name, tag)
  }
}
