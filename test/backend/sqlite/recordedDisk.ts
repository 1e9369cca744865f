/**
 * Reconstructs the possible contents of a disk after a power loss from an `strace` trace of writes and syncs.
 *
 * 1. Data that was written before a sync started is durable once that sync has ended. Any other sector may or may not
 *    survive, independently of earlier and later writes.
 * 2. File names always survive. Deleting a file is modelled as truncating it to zero bytes, which may or may not
 *    survive.
 */

const SECTOR_BYTES = 512

/** A traced file operation, or an acknowledgement by one of the processes. */
export type DiskEvent =
  | { readonly _tag: "Write"; readonly file: string; readonly offset: number; readonly bytes: Buffer }
  | { readonly _tag: "Truncate"; readonly file: string; readonly size: number }
  | { readonly _tag: "SyncBegins" | "SyncEnds"; readonly file: string; readonly id: string }
  | { readonly _tag: "Acknowledged"; readonly text: string }

const ESCAPES: Record<string, string> = { n: "\n", t: "\t", r: "\r", v: "\v", f: "\f", "\"": "\"", "\\": "\\" }

const unescape = (text: string): Buffer =>
  Buffer.from(
    text.replace(/\\([0-7]{1,3}|.)/gs, (_, code: string) => ESCAPES[code] ?? String.fromCharCode(parseInt(code, 8))),
    "latin1"
  )

const CALL = /^(\d+) +(\w+)\(\d+<([^>]*)>(?:, (.*?))?(?:\) += (-?\d+).*| <unfinished \.\.\.>)$/s
const UNLINK = /^\d+ +unlink\("([^"]*)"\) += 0/
const RESUMED = /^(\d+) +<\.\.\. (\w+) resumed>.*\) += (-?\d+)/
const WRITE = /^"(.*)", (\d+), (\d+)$/s

/** Parses a trace into the events of `files`, in order. Writes to `ackFile` become acknowledgements. */
export const parseTrace = (trace: string, files: ReadonlyArray<string>, ackFile: string): ReadonlyArray<DiskEvent> => {
  const events: Array<DiskEvent> = []
  const unfinished = new Map<string, { readonly file: string; readonly id: string }>()
  trace.split("\n").forEach((line, id) => {
    const resumed = RESUMED.exec(line)
    const sync = resumed === null ? undefined : unfinished.get(resumed[1]!)
    if (sync !== undefined && resumed![2]!.endsWith("sync")) {
      unfinished.delete(resumed![1]!)
      if (resumed![3] === "0") events.push({ _tag: "SyncEnds", ...sync })
    }
    const unlinked = UNLINK.exec(line)?.[1]
    if (unlinked !== undefined && files.includes(unlinked)) events.push({ _tag: "Truncate", file: unlinked, size: 0 })
    const call = CALL.exec(line)
    if (call === null) return
    const [, thread, name, file, rest, result] = call as unknown as [string, string, string, string, string?, string?]
    if (file === ackFile && name === "write") events.push({ _tag: "Acknowledged", text: /"(.*?)\\n"/.exec(rest!)![1]! })
    if (!files.includes(file)) return
    if (name === "pwrite64") {
      const [, bytes, length, at] = WRITE.exec(rest!)!
      const written = unescape(bytes!)
      if (written.length !== Number(length)) {
        throw new Error(`the trace contains a truncated write: ${line.slice(0, 100)}`)
      }
      events.push({ _tag: "Write", file, offset: Number(at), bytes: written })
    } else if (name === "ftruncate") events.push({ _tag: "Truncate", file, size: Number(rest) })
    else if (name.endsWith("sync")) {
      events.push({ _tag: "SyncBegins", file, id: `${id}` })
      if (result === undefined) unfinished.set(thread, { file, id: `${id}` })
      else if (result === "0") events.push({ _tag: "SyncEnds", file, id: `${id}` })
    } else throw new Error(`unknown system call in the trace: ${line.slice(0, 100)}`)
  })
  return events
}

type Change = Extract<DiskEvent, { readonly _tag: "Write" | "Truncate" }>

/** A resizable buffer with the contents of one file. */
class FileContent {
  #bytes: Buffer
  #length: number

  constructor(bytes: Buffer, capacity = bytes.length) {
    this.#bytes = Buffer.alloc(Math.max(bytes.length, capacity))
    bytes.copy(this.#bytes)
    this.#length = bytes.length
  }

  get bytes(): Buffer {
    return this.#bytes.subarray(0, this.#length)
  }

  /** Applies a change sector by sector, skipping the sectors that do not survive. */
  change(change: Change, survives: () => boolean): void {
    if (change._tag === "Truncate") {
      if (survives()) this.#truncate(change.size)
      return
    }
    for (let from = 0; from < change.bytes.length;) {
      const at = change.offset + from
      const to = Math.min(change.bytes.length, from + SECTOR_BYTES - at % SECTOR_BYTES)
      if (survives()) {
        if (change.offset + to > this.#length) this.#truncate(change.offset + to)
        change.bytes.copy(this.#bytes, at, from, to)
      }
      from = to
    }
  }

  #truncate(size: number): void {
    if (size > this.#bytes.length) {
      const longer = Buffer.alloc(2 * size)
      this.bytes.copy(longer)
      this.#bytes = longer
    }
    this.#bytes.fill(0, size, Math.max(size, this.#length))
    this.#length = size
  }
}

interface RecordedFile {
  readonly durable: FileContent
  /** Changes that are not durable yet, oldest first. */
  changes: Array<Change>
  /** The changes that each running sync covers, by sync id. */
  readonly syncs: Map<string, ReadonlySet<Change>>
}

/** The state of the files after the events applied so far. */
export class RecordedDisk {
  readonly #files = new Map<string, RecordedFile>()

  #file(name: string): RecordedFile {
    let file = this.#files.get(name)
    if (file === undefined) {
      this.#files.set(name, file = { durable: new FileContent(Buffer.alloc(0)), changes: [], syncs: new Map() })
    }
    return file
  }

  /** Number of changes that are not known to be durable. */
  get pending(): number {
    return [...this.#files.values()].reduce((sum, { changes }) => sum + changes.length, 0)
  }

  apply(event: DiskEvent): void {
    if (event._tag === "Acknowledged") return
    const file = this.#file(event.file)
    if (event._tag === "SyncBegins") file.syncs.set(event.id, new Set(file.changes))
    else if (event._tag === "SyncEnds") {
      const covered = file.syncs.get(event.id)!
      file.syncs.delete(event.id)
      for (const change of file.changes) if (covered.has(change)) file.durable.change(change, () => true)
      file.changes = file.changes.filter((change) => !covered.has(change))
    } else file.changes.push(event as Change)
  }

  /** Returns a possible content of the file after a power loss now. `survives` decides for each unsynced sector. */
  afterPowerLoss(name: string, survives: (change: number, changes: number, isTruncate: boolean) => boolean): Buffer {
    const { changes, durable } = this.#file(name)
    const ends = changes.map((change) => change._tag === "Write" ? change.offset + change.bytes.length : change.size)
    const content = new FileContent(durable.bytes, Math.max(0, ...ends))
    changes.forEach((change, i) =>
      content.change(change, () => survives(i, changes.length, change._tag === "Truncate"))
    )
    return content.bytes
  }
}
