import type { SpawnSyncOptionsWithStringEncoding, SpawnSyncReturns } from "node:child_process"

export declare const readText: (file: string | URL, encoding?: BufferEncoding) => string
export declare const runCommand: (command: string, args: ReadonlyArray<string>, options: SpawnSyncOptionsWithStringEncoding) => SpawnSyncReturns<string>
