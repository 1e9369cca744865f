/**
 * Placement: the choice of each server's preferred host. Hosts that see the same live hosts compute the same placement.
 * Correctness does not depend on it: if two hosts run a server, their transactions conflict (rules R2, H4).
 *
 * The hash of a tuid selects a segment, and each segment is assigned by rendezvous hashing with bounded loads
 * (Mirrokni, Thorup and Zadimoghaddam, "Consistent Hashing with Bounded Loads"). No host gets more than its equal share
 * of the segments, rounded up, and most segments keep their host when another host joins or leaves. Up to eight hosts,
 * a segment is a shard. With more hosts, each shard is split into several segments.
 */
import * as Bytes from "../../base/encoding/bytes.ts"
import { hash, SHARD_COUNT } from "../../queue/readyIndex.ts"

/** With four segments per host, rounding up gives a host at most a quarter more than the average. */
const MIN_SEGMENTS_PER_HOST = 4

export interface Placement {
  /** The shards that contain servers of this host, in ascending order. */
  readonly shards: ReadonlyArray<number>
  /** Returns whether this host is the preferred host of the server whose tuid has the given hash. */
  readonly isPreferred: (tuidHash: number) => boolean
}

/** Computes the placement as the host `selfId` sees it. `hostIds` is sorted and includes `selfId`. */
export const place = (selfId: string, hostIds: ReadonlyArray<string>): Placement => {
  let segmentCount = SHARD_COUNT
  while (segmentCount < MIN_SEGMENTS_PER_HOST * hostIds.length) segmentCount *= 2
  const capacity = Math.ceil(segmentCount / hostIds.length)
  const hosts = hostIds.map((id) => ({ id, seed: hash(Bytes.fromLatin1(id)), load: 0 }))
  const isOwnSegment = Array.from({ length: segmentCount }, (_, segment) => {
    const segmentBytes = Uint8Array.of(segment, segment >>> 8)
    let best = hosts[0]!
    let bestScore = -1
    for (const host of hosts) {
      const score = host.load < capacity ? hash(segmentBytes, host.seed) : -1
      if (score > bestScore) [best, bestScore] = [host, score]
    }
    best.load++
    return best.id === selfId
  })
  const shards = new Set(isOwnSegment.flatMap((isOwn, segment) => isOwn ? [segment % SHARD_COUNT] : []))
  return {
    shards: [...shards].sort((a, b) => a - b),
    isPreferred: (tuidHash) => isOwnSegment[tuidHash % segmentCount]!
  }
}
