# Adds or runs Sidekiq jobs for test_outages.py. The arguments are a gateway, and `produce` or `work`.
require "sidekiq"

# Sidekiq loads this file again in its own process, with the gateway in the environment.
ENV["REDIS_URL"] ||= "redis://#{ARGV[0]}"
$stdout.sync = true
Sidekiq.logger = nil
Redis.silence_deprecations = true

class Send
  include Sidekiq::Worker

  def perform(number)
    $stdout.write("done #{number}\n")
  end
end

def produce
  (0..).each do |number|
    Send.perform_async(number)
    $stdout.write("added #{number}\n")
  rescue Redis::BaseError
    # Errors are expected while the nodes are down.
  ensure
    sleep 0.01
  end
end

if $PROGRAM_NAME == __FILE__
  ARGV[1] == "produce" ? produce : exec("sidekiq", "--environment", "production", "--require", File.expand_path(__FILE__))
end
