// Prints every value of a key until jetcd gives the watch up. Arguments: URL, user, password, key.

import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.ClientBuilder;
import io.etcd.jetcd.Watch;
import io.etcd.jetcd.options.WatchOption;
import io.etcd.jetcd.watch.WatchResponse;
import java.io.File;
import java.nio.charset.StandardCharsets;

public final class Watching {
  public static void main(String[] arguments) throws Exception {
    ClientBuilder builder = Client.builder().endpoints(arguments[0]);
    String ca = System.getenv("CONFORMANCE_CA");
    if (ca != null) {
      File certificate = new File(System.getenv("CONFORMANCE_CERT"));
      File key = new File(System.getenv("CONFORMANCE_KEY"));
      builder.authority("localhost");
      builder.sslContext(ssl -> ssl.trustManager(new File(ca)).keyManager(certificate, key));
    }
    Client client = builder.user(bytes(arguments[1])).password(bytes(arguments[2])).build();
    Watch.Listener listener =
        Watch.listener(Watching::print, System.err::println, () -> System.exit(1));
    WatchOption fromStart = WatchOption.builder().withRevision(1).build();
    client.getWatchClient().watch(bytes(arguments[3]), fromStart, listener);
    Thread.currentThread().join();
  }

  // Writes to the stream of jetcd's log, so that the newest value is at the end of the output.
  private static void print(WatchResponse response) {
    response.getEvents().forEach(e -> System.err.println("value: " + e.getKeyValue().getValue()));
  }

  private static ByteSequence bytes(String text) {
    return ByteSequence.from(text, StandardCharsets.UTF_8);
  }
}
