/**
 * Schema versioning: the schemas of a state or an event, oldest first, and the pure migrations between them.
 *
 * Stored values outlive the code that wrote them, so a reader migrates an older value step by step to the latest
 * schema.
 */
import * as Predicate from "effect/Predicate"
import * as Result from "effect/Result"
import * as Schema from "effect/Schema"
import { formatThrownMessage } from "../../../base/diagnostics/formatError.ts"
import { formatArgument } from "../../../base/diagnostics/formatValue.ts"
import { atField } from "../../../base/diagnostics/location.ts"
import { requirePlain } from "../../../base/diagnostics/unresolved.ts"
import { getCodec } from "../../../base/encoding/codec.ts"
import { hasSecret } from "../../../base/redaction/deriveMask.ts"
import { describeHiddenError } from "../../../base/redaction/quotedSecrets.ts"
import type { Versioned } from "../model/model.ts"

/** A schema that requires no services. */
type PureSchema = Schema.Codec<any, any, never, never>

const TypeId = "~effect-dgen/DgenServer/StateVersions"

/**
 * The schema versions of a state or an event. Create them with `DgenServer.versions` and add versions with `to`.
 *
 * @since 0.1.0
 * @category models
 */
export interface StateVersions<out S extends PureSchema> {
  readonly [TypeId]: ReadonlyArray<PureSchema>
  /** The latest schema, which determines the type of the state. */
  readonly schema: S
  /** The functions that convert each version to the next, oldest first. */
  readonly migrations: ReadonlyArray<(state: any) => unknown>
  /**
   * Adds a version. `migrate` is a pure function that converts a state of the previous version. Fields in its result
   * that the new schema does not declare are dropped.
   */
  readonly to: <N extends PureSchema>(schema: N, migrate: (state: S["Type"]) => N["Type"]) => StateVersions<N>
}

const make = <S extends PureSchema>(
  schemas: ReadonlyArray<PureSchema>,
  schema: S,
  migrations: ReadonlyArray<(state: any) => unknown>
): StateVersions<S> => {
  if (!Schema.isSchema(schema)) {
    throw new TypeError(
      `DgenServer.versions: version ${schemas.length + 1} must be a schema, not ${formatArgument(schema)}`
    )
  }
  const allSchemas = [...schemas, schema]
  return {
    [TypeId]: allSchemas,
    schema,
    migrations,
    to: (next, migrate) => {
      if (!Predicate.isFunction(migrate)) {
        const range = `from ${allSchemas.length} to ${allSchemas.length + 1}`
        throw new TypeError(
          `DgenServer.versions: the migration ${range} must be a function, not ${formatArgument(migrate)}`
        )
      }
      return make(allSchemas, next, [...migrations, migrate])
    }
  }
}

/** Declares version 1 of a state. */
export const versions = <S extends PureSchema>(schema: S): StateVersions<S> => make([], schema, [])

export const isStateVersions = (value: unknown): value is StateVersions<PureSchema> =>
  Predicate.hasProperty(value, TypeId)

/** Returns the latest schema and the previous versions. A plain schema is version 1. */
export const splitVersions = (value: PureSchema | StateVersions<PureSchema>): Versioned =>
  isStateVersions(value)
    ? {
      schema: value.schema,
      previousVersions: value.migrations.map((step, index) => ({ schema: value[TypeId][index]!, step }))
    }
    : { schema: value, previousVersions: [] }

/**
 * Migrates a value from `version` to the latest version, or describes the problem. Each step's result is encoded and
 * decoded with its schema, which validates it and drops extra fields.
 */
export const migrate = (
  { previousVersions, schema }: Versioned,
  value: unknown,
  version: number
): Result.Result<unknown, string> => {
  // A field is a secret in all versions if one of them redacts it.
  const describeException = (thrown: unknown): string =>
    hasSecret(schema) || previousVersions.some((previous) => hasSecret(previous.schema))
      ? describeHiddenError(thrown)
      : formatThrownMessage(thrown)
  let current = value
  for (let from = version; from <= previousVersions.length; from++) {
    const target = previousVersions[from]?.schema ?? schema
    const codec = getCodec(target)
    const migrated = Result.flatMap(
      Result.try({ try: () => previousVersions[from - 1]!.step(current), catch: describeException }),
      (next) => Result.try({ try: () => requirePlain("its function", next, target), catch: formatThrownMessage })
    )
    const validated = Result.flatMap(migrated, (next) => {
      const decoded = Result.flatMap(codec.encode(next), (data) => codec.decode(data))
      return Result.mapError(decoded, ({ field, problem }) => {
        const location = atField(field)
        return `its result does not match the schema${location}: ${problem}`
      })
    })
    if (Result.isFailure(validated)) {
      return Result.fail(`the migration from version ${from} to ${from + 1} failed: ${validated.failure}`)
    }
    current = validated.success
  }
  return Result.succeed(current)
}
