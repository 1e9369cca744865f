import * as DateTime from "effect/DateTime"

/** Writes milliseconds since 1970 as ISO text in UTC. It keeps the milliseconds, so the text parses to the same time. */
export const formatIsoTime = (millis: number): string => DateTime.formatIso(DateTime.makeUnsafe(millis))
