/**
 * The dashboard's static files, as built by `npm run build`. Each file is read once and cached.
 * The files contain no data from a store.
 */
import * as Effect from "effect/Effect"
import * as Record from "effect/Record"
import { readBuiltFile } from "./builtFiles.ts"

/** A static file. */
export interface Asset {
  readonly type: string
  readonly text: string
}

const CONTENT_TYPES = {
  "index.html": "text/html; charset=utf-8",
  "app.js": "text/javascript; charset=utf-8",
  "style.css": "text/css; charset=utf-8",
  "icon.svg": "image/svg+xml"
} as const

export type AssetName = keyof typeof CONTENT_TYPES

export const NAMES = Object.keys(CONTENT_TYPES) as ReadonlyArray<AssetName>

let cache: Readonly<Record<AssetName, Asset>> | undefined

/** Loads all static files. */
export const load: Effect.Effect<Readonly<Record<AssetName, Asset>>> = Effect.sync(() => {
  cache ??= Record.map(CONTENT_TYPES, (type, name) => ({ type, text: readBuiltFile(name) }))
  return cache
})
